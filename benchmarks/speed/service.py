"""Rollouts per second through the allocator's service, against a bare ROUTER loop that receives, decodes and replies.

Both are processes of their own on the same socket adapter, under the same load: producers that answer every order at
once with a rollout in a message of its own, and for the service a learner that takes every batch and is done with it
at once, so that each rollout goes all the way: received, checked, told to the allocator, kept in the spool, grouped,
sent to the learner, settled. The load is made by one process with prepared messages.

Load and bare loop fill two cores, so there `ratio` is of what the machine carries. `loop_time_ratio` compares the time
that the loops' own threads take for a rollout: about what `ratio` is where every thread has a core to itself.

Bare loop, service without a spool and service with one run side by side and are loaded in turn, a second or so each: a
shared machine may be twice as fast a moment later. Ratios are those of a round, figures medians over the rounds.

    python -m benchmarks.speed.service --json [--rollouts 20000] [--rounds 9]
"""

from __future__ import annotations

import json
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import zmq

from benchmarks.common.report import finish, free_address, machine, parser, say
from gvm_stream.allocator.types import Cancelled, Scored
from gvm_stream.broker.tuning import tune
from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.wire import messages as m
from gvm_stream.wire.codec import decode_to_peer, encode
from gvm_stream.wire.link import identity_of
from gvm_stream.wire.payload import pack
from gvm_stream.wire.shared_config import shared_config_of
from tests.support.counting_learner import STATS

CONFIG = Path(__file__).parents[2] / "examples" / "arithmetic.toml"
SLOTS = 1024
"""Rollouts in hand of all producers together."""
PLACE = 2**31
"""Stands for the numbers of a prepared message; four bytes, as every number up to 2^32 has room in."""


def prepared(payload_bytes: int, reward: float) -> tuple[bytearray, int, int]:
    """A message of one rollout with tokens and log-probs of so many bytes together; where its seq and its work are."""
    tokens = payload_bytes // 8
    rollout = m.Rollout(
        work=PLACE + 1,
        attempt=0,
        outcome=Scored(reward=reward, tokens=tokens, seconds=0.5, oldest_version=0, newest_version=0),
        payload=pack(bytes(4 * tokens), bytes(4 * tokens), ((0, 0, tokens),), truncated=False),
    )
    frame = bytearray(encode(m.RolloutReport(seq=PLACE, rollouts=(rollout,))))
    return frame, frame.index(PLACE.to_bytes(4, "big")), frame.index((PLACE + 1).to_bytes(4, "big"))


class Producer:
    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], address: str, name: str, payload_bytes: int) -> None:
        self.socket = context.socket(zmq.DEALER)
        self.socket.linger = 0
        self.socket.identity = identity_of("producer", name, 1)
        self.socket.connect(address)
        self.name = name
        self._frames = [prepared(payload_bytes, reward) for reward in (0.0, 1.0)]
        self._random = random.Random(name)
        self._seq = 0
        self.sent: dict[int, float] = {}
        """Seq -> when."""

    def send(self, work: int) -> None:
        self._seq += 1
        if work < 0:  # an evaluation's: too few to count
            failed = m.Rollout(work=work, attempt=0, outcome=Cancelled(reason="not measured"))
            self.socket.send(encode(m.RolloutReport(seq=self._seq, rollouts=(failed,))))
            return
        frame, seq_at, work_at = self._random.choice(self._frames)
        frame[seq_at : seq_at + 4] = self._seq.to_bytes(4, "big")
        frame[work_at : work_at + 4] = work.to_bytes(4, "big")
        self.sent[self._seq] = time.perf_counter()
        self.socket.send(bytes(frame))


class Load:
    """Producers, and what is done with their rollouts."""

    def __init__(self, address: str, producers: int, payload_bytes: int) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.producers = [Producer(self._context, address, f"p{i}", payload_bytes) for i in range(producers)]
        self._poller = zmq.Poller()
        for producer in self.producers:
            self._poller.register(producer.socket, zmq.POLLIN)
        self._by_socket = {producer.socket: producer for producer in self.producers}
        self.done = 0
        """Rollouts that have been all the way."""
        self.latencies: list[float] = []
        """From a rollout's message to its receipt."""
        self.ready: list[float] = []
        """From the last rollout of a batch, in order of finishing, to the batch at the learner."""
        self.since = 0.0
        """What was sent before is not in these."""

    def run(self, rollouts: int) -> None:
        """Until so many more rollouts are done."""
        until = self.done + rollouts
        while self.done < until:
            for socket, _ in self._poller.poll(1000):
                while self.done < until and socket.poll(0):
                    self.take(socket, decode_to_peer(socket.recv_multipart()[:1]))

    def take(self, socket: zmq.Socket[bytes], message: m.ToPeer) -> None:
        raise NotImplementedError

    def close(self) -> None:
        for socket in self._by_socket:
            socket.close()
        self._context.term()

    def received(self, producer: Producer, seq: int) -> int:
        """How many rollouts that is news of."""
        now, before = time.perf_counter(), len(producer.sent)
        while producer.sent and (number := next(iter(producer.sent))) <= seq:  # in the order they were sent
            if (sent := producer.sent.pop(number)) >= self.since:
                self.latencies.append(now - sent)
        return before - len(producer.sent)


class BareLoad(Load):
    def __init__(self, address: str, producers: int, payload_bytes: int) -> None:
        super().__init__(address, producers, payload_bytes)
        for producer in self.producers:
            for _ in range(SLOTS // producers):
                producer.send(1)

    def take(self, socket: zmq.Socket[bytes], message: m.ToPeer) -> None:
        assert isinstance(message, m.Received)
        producer = self._by_socket[socket]
        self.done += self.received(producer, message.seq)
        producer.send(1)


class ServiceLoad(Load):
    def __init__(self, config: Config, producers: int, payload_bytes: int) -> None:
        super().__init__(config.stream.address, producers, payload_bytes)
        self._shared_config = shared_config_of(config)
        self._learner = self._context.socket(zmq.DEALER)
        self._learner.linger = 0
        self._learner.identity = identity_of("learner", "learner", 1)
        self._learner.connect(config.stream.address)
        self._poller.register(self._learner, zmq.POLLIN)
        self._heard_of: dict[int, float] = {}
        """Work -> when its rollout was sent."""
        self._join()

    def run(self, rollouts: int) -> None:
        for socket in (self._learner, *self._by_socket):
            socket.send(encode(m.Heartbeat()))
        super().run(rollouts)

    def take(self, socket: zmq.Socket[bytes], message: m.ToPeer) -> None:
        match message:
            case m.Work():
                producer = self._by_socket[socket]
                for order in message.orders:
                    self._heard_of[order.work] = time.perf_counter()
                    producer.send(order.work)
            case m.Received():
                self.received(self._by_socket[socket], message.seq)
            case m.Batch():
                self._train(message)
            case m.Refused():
                raise RuntimeError(message.reason)
            case _:
                pass

    def close(self) -> None:
        self._learner.close()
        super().close()

    def _join(self) -> None:
        hello = m.Hello(protocol=m.PROTOCOL, role="learner", name="learner", epoch=1, agreed=self._shared_config)
        self._learner.send(encode(hello))
        assert isinstance(self._expect(self._learner), m.Welcome)
        weights = m.WeightsInfo(version=0, path="/none", size=0, checksum="", address="")
        self._learner.send(encode(m.Published(weights=weights, step=0)))
        self._learner.send(encode(m.BatchRequest(step=0)))
        for p in self.producers:
            hello = m.Hello(protocol=m.PROTOCOL, role="producer", name=p.name, epoch=1, agreed=self._shared_config)
            p.socket.send(encode(hello))
            assert isinstance(self._expect(p.socket), m.Welcome)
            p.socket.send(encode(m.Ask(slots=SLOTS // len(self.producers), version=0)))

    def _train(self, batch: m.Batch) -> None:
        now = time.perf_counter()
        works = tuple(rollout.work for group in batch.groups for rollout in group.rollouts)
        if (last := max(self._heard_of.pop(work) for work in works)) >= self.since:
            self.ready.append(now - last)
        done = m.StepDone(step=batch.step, version=0, trained=True, reason="", fates={"trained": works}, stats=STATS)
        self._learner.send(encode(done))
        self._learner.send(encode(m.Checkpointed(steps=(batch.step + 1,))))
        self._learner.send(encode(m.BatchRequest(step=batch.step + 1)))
        self.done += len(works)

    def _expect(self, socket: zmq.Socket[bytes]) -> m.ToPeer:
        while True:
            if not socket.poll(120_000):  # it prepares the prompts first
                raise RuntimeError("the service does not answer")
            message = decode_to_peer(socket.recv_multipart()[:1])
            if not isinstance(message, m.Alive):
                return message


def make_config(folder: Path, *, spool: bool, prompts: int, payload_bytes: int) -> Config:
    for name, numbers in (("train", range(prompts)), ("heldout", range(prompts, prompts + 10))):
        rows = [{"prompt": f"{n:06d}=", "answer": str(n)} for n in numbers]
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    model = shutil.copytree(load_config(CONFIG).model.path, folder / "model")  # with room for such long responses
    settings = json.loads((model / "config.json").read_text()) | {"max_position_embeddings": payload_bytes}
    (model / "config.json").write_text(json.dumps(settings))
    values = {
        "model.path": str(model),
        "run.dir": str(folder / "run"),
        "run.steps": "1000000",
        "learner.schedule": "constant",
        "data.train": str(folder / "train.jsonl"),
        "data.heldout": str(folder / "heldout.jsonl"),
        "data.format": "raw",
        "sampling.max_tokens": str(payload_bytes // 8),
        "stream.address": free_address(),
        "stream.spool": str(spool).lower(),
        "stream.silence_s": "60",  # while others are loaded
        # Batches of 1,024 rollouts, five in flight: a learner asks for one after the other, and is not to be the limit.
        "allocation.prompts_per_step": "512",
        "allocation.max_lag": "4",
        "eval.prompts": "1",
        "eval.samples": "1",
        "eval.every_steps": "0",
        "metrics.port": "0",
    }
    config = load_config(CONFIG, [f"{key}={value}" for key, value in values.items()])
    (folder / "config.json").write_bytes(msgspec.json.encode(config))
    return config


@contextmanager
def process(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as out, subprocess.Popen([sys.executable, *command], stdout=out, stderr=out) as running:
        try:
            yield running
        finally:
            running.kill()


class Running:
    """A server under load."""

    def __init__(self, server: subprocess.Popen[bytes], load: Load) -> None:
        self._server, self._load = server, load

    def measure(self, rollouts: int) -> dict[str, float]:
        load = self._load
        load.run(SLOTS)  # what had gathered while others were loaded
        load.latencies, load.ready, done = [], [], load.done
        load.since = began = time.perf_counter()
        cpu = cpu_seconds(self._server.pid)
        load.run(rollouts)
        while not load.latencies:  # a short turn has only seen the rollouts that were in flight before it
            load.run(SLOTS)
        done, seconds = load.done - done, time.perf_counter() - began
        cpu = cpu_seconds(self._server.pid) - cpu
        return {
            "rollouts_per_second": done / seconds,
            "cpu_microseconds": 1e6 * cpu / done,
            "busy": cpu / seconds,
            "receipt_p99_ms": 1e3 * quantile(load.latencies, 0.99),
            **({"ready_p99_ms": 1e3 * quantile(load.ready, 0.99)} if load.ready else {}),
        }


@contextmanager
def bare_loop(producers: int, payload_bytes: int) -> Iterator[Running]:
    address = free_address()
    with (
        tempfile.TemporaryDirectory() as folder,
        process(["-m", "benchmarks.speed.bare_router", address], Path(folder) / "log") as server,
        closing(BareLoad(address, producers, payload_bytes)) as load,
    ):
        yield Running(server, load)


@contextmanager
def service(producers: int, payload_bytes: int, *, spool: bool, prompts: int = 1000) -> Iterator[Running]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        config = make_config(folder, spool=spool, prompts=prompts, payload_bytes=payload_bytes)
        command = ["-m", "gvm_stream", "allocator", "--config", str(folder / "config.json")]
        with (
            process(command, folder / "log") as server,
            closing(ServiceLoad(config, producers, payload_bytes)) as load,
        ):
            yield Running(server, load)


def in_turn(running: dict[str, Running], rollouts: int, rounds: int) -> list[dict[str, dict[str, float]]]:
    """What each gave in every round."""
    for one in running.values():
        one.measure(rollouts)  # memory that is new to a process costs more than all the rest
    return [{name: one.measure(rollouts) for name, one in running.items()} for _ in range(rounds)]


def cpu_seconds(pid: int) -> float:
    """Of the main thread so far: the loop's."""
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


def quantile(values: list[float], share: float) -> float:
    return sorted(values)[min(len(values) - 1, int(share * len(values)))]


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--rollouts", type=int, default=20_000, help="of 4 KB in a turn; of 64 KB a quarter of that")
    arguments.add_argument("--rounds", type=int, default=9)
    options = arguments.parse_args()
    tune()  # as the service: the load should take little of the machine
    rows = []
    for payload_kb, rollouts in ((4, options.rollouts), (64, options.rollouts // 4)):
        for producers in (1, 4, 16):
            size = payload_kb << 10
            with (
                bare_loop(producers, size) as bare,
                service(producers, size, spool=False) as off,
                service(producers, size, spool=True) as on,
            ):
                rounds = in_turn({"bare": bare, "spool_off": off, "spool_on": on}, rollouts, options.rounds)
            row = {"payload_kb": payload_kb, "producers": producers, **summary(rounds)}
            say(str(row))
            rows.append(row)
    with service(4, 4 << 10, spool=True) as few, service(4, 4 << 10, spool=True, prompts=100_000) as many:
        rounds = in_turn({"few": few, "many": many}, options.rollouts, options.rounds)
    growth = median(r["many"]["cpu_microseconds"] / r["few"]["cpu_microseconds"] for r in rounds)
    result = {
        "benchmark": "service",
        "machine": machine(),
        "rows": rows,
        "cost_per_rollout_100k_prompts_over_1k": growth,
    }
    finish(result, as_json=options.json)


def summary(rounds: list[dict[str, dict[str, float]]]) -> dict[str, Any]:
    rate, cost = "rollouts_per_second", "cpu_microseconds"
    return {
        **{
            f"ratio_{name}": median(r[name][rate] / r["bare"][rate] for r in rounds)
            for name in ("spool_off", "spool_on")
        },
        **{
            f"loop_time_ratio_{name}": median(r["bare"][cost] / r[name][cost] for r in rounds)
            for name in ("spool_off", "spool_on")
        },
        **{
            name: {key: median(r[name][key] for r in rounds if key in r[name]) for key in of}
            for name, of in rounds[0].items()
        },
    }


def median(values: Iterable[float]) -> float:
    return round(statistics.median(values), 3)


if __name__ == "__main__":
    main()
