"""What weight updates cost the learner in bytes, with real updates and receivers on several test hosts.

The learner and each host are network namespaces (this needs root), and every receiver is a process with a producer's
source of weights. Bytes are those that leave the learner's interface, with keys and all headers.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import trio

from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.stream.protocol.keys import create_keys
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout, WeightsInfo
from gvm_stream.stream.weights import transfer_times
from gvm_stream.stream.weights.source import weights_source
from tests.support.namespaces import Hosts, hosts


def versions(config: Config, folder: Path) -> Iterator[WeightsInfo]:
    """Yield the announcements of the first weights, and of those after each batch."""
    from gvm_stream.commands.eval import generate
    from gvm_stream.learner.distributed.ranks import Ranks
    from gvm_stream.learner.model import load_and_shard
    from gvm_stream.learner.publishing.publisher import Publisher
    from gvm_stream.learner.trainer import Trainer
    from gvm_stream.models.tokens import end_token_ids, load_tokenizer
    from gvm_stream.producers.main import prepare_engine
    from gvm_stream.tasks.data.prepare import prepare_prompts
    from tests.support.scripted_feed import ScriptedFeed

    make_engine, decode = prepare_engine(config, "benchmark")
    tokenizer = load_tokenizer(config.model.source)
    end_tokens = end_token_ids(tokenizer, config.model.source)
    prompts = prepare_prompts(config.data, tokenizer, end_tokens=end_tokens, verifier=config.verifier).train
    model, engine, feed = load_and_shard(config.model.source, config, Ranks()), make_engine(), ScriptedFeed()
    trainer, size = Trainer(config, model), config.allocation.prompts_per_step
    with closing(Publisher(config, folder, model, feed.shared(), Ranks())) as publisher:
        for step in range(config.run.steps + 1):
            publisher.publish(step, step)
            publisher.wait()
            yield (info := feed.published[-1].weights)
            engine.load_weights(Path(info.path), step)
            batch = [prompts[i % len(prompts)] for i in range(step * size, (step + 1) * size)]
            groups = []
            for i, (prompt, done) in enumerate(zip(batch, generate(engine, config, batch), strict=True)):
                reward = float(prompt.answer in decode(done.tokens.tolist()))
                rollout = TrainRollout(
                    rollout_id=i,
                    reward=reward,
                    tokens=done.tokens.astype("<i4").tobytes(),
                    logprobs=done.logprobs.tobytes(),
                    spans=done.spans,
                    truncated=False,
                    lag=0,
                    coefficient=reward,
                )
                groups.append(
                    TrainGroup(
                        group=i,
                        prompt=prompt.id,
                        prompt_tokens=prompt.tokens,
                        weight=1,
                        prior=(1, 1),
                        rollouts=(rollout,),
                    )
                )
            result = trainer.train(step, groups, lambda: None)
            assert result.trained, result.reason


async def receive(config: Config) -> None:
    """Get the weights of each announcement on standard input, and print the bytes that this has taken."""
    fetched: dict[str, int] = {}
    transfer_times.NEGLIGIBLE_S = math.inf  # the fewest bytes, although these links are faster than any real one
    async with weights_source(config, f"receiver-{os.getpid()}", fetched.__setitem__) as source:
        for line in sys.stdin:
            async with source.local(msgspec.json.decode(line, type=WeightsInfo)):
                print(json.dumps(fetched), flush=True)  # noqa: T201
            fetched.clear()


def sent_bytes(network: Hosts) -> int:
    return int(subprocess.check_output(network.command("learner", "cat", "/sys/class/net/eth0/statistics/tx_bytes")))


def changed_share(old: WeightsInfo, new: WeightsInfo) -> float:
    return float((np.memmap(old.path, "<u2", "r") != np.memmap(new.path, "<u2", "r")).mean())


def measure(path: Path, overrides: Sequence[str], host_count: int, receivers: int) -> list[dict[str, Any]]:
    """Return the figures of each version."""
    names = [f"host{number}" for number in range(host_count)]
    with tempfile.TemporaryDirectory() as work, hosts("learner", *names) as network, ExitStack() as stack:

        def start(host: str, *arguments: str) -> Any:
            command = network.command(host, sys.executable, "-m", *arguments)
            pipe = subprocess.PIPE
            return stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1))

        create_keys(Path(work, "keys"))
        given = [
            *overrides,
            f"stream.keys={work}/keys",
            f"stream.weights_address=tcp://{network.address('learner')}:5711",
        ]
        config, folder = load_config(path, given), Path(work, "weights")
        server = start(
            "learner", "gvm_stream.stream.weights.server", str(folder), msgspec.json.encode(config.stream).decode()
        )
        assert server.stdout.readline() == "ready\n"
        processes = [
            start(name, __spec__.name, str(path), *given, f"producer.weights_cache={work}/{name}")
            for name in names * receivers
        ]
        found, last = [], None
        for info in versions(config, folder):
            before = sent_bytes(network)
            unseen = msgspec.structs.replace(info, path="/of/another/host" + info.path, canary=None)
            for process in processes:
                print(msgspec.json.encode(unseen).decode(), file=process.stdin)
            forms = [form for process in processes for form in json.loads(process.stdout.readline())]
            sent = sent_bytes(network) - before
            found.append(
                {
                    "changed_share": changed_share(last, info) if last else None,
                    "transfers": {form: forms.count(form) for form in set(forms)},
                    "models_sent": sent / info.size,
                }
            )
            last = info
        return found


if __name__ == "__main__":
    trio.run(receive, load_config(Path(sys.argv[1]), sys.argv[2:]))
