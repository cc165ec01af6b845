"""A full run: doctor, training, a kill of all processes, a resume, and every checkpoint read back."""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import torch
import transformers
from peft import PeftModel
from safetensors.torch import load_file

from gvm_stream.broker.resume.allowed_changes import SPOOL
from gvm_stream.broker.storage.sqlite_spool import batches_in
from gvm_stream.config.file import load_config
from gvm_stream.models.quantization import bitsandbytes_arguments
from gvm_stream.producers.engines.vllm.arguments import model_arguments
from gvm_stream.stream.protocol.image_client import run_images
from gvm_stream.stream.weights.adapter_file import as_folder
from gvm_stream.stream.weights.canary import canary_logprobs, canary_tokens
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from tests.support.effort import effort
from tests.support.families import FAMILIES, VISION_FAMILIES, VOCABULARY
from tests.support.matrix.forks import TIMEOUT_S, Fork
from tests.support.matrix.rows import EPISODES, QUANTIZATION, Row, write_config
from tests.support.stream_processes import assert_account_sums, free_address, report

AGREEMENT = {"float32": 1e-4, "bfloat16": 0.08}
"""Largest mean difference in nats between two programs with the same weights."""
_transformers = threading.Lock()
"""Making a model changes the default type and the seed of all threads."""


def full_run(row: Row, folder: Path) -> None:
    with _transformers:
        file = write_config(row, folder)
    run = folder / "run"
    with ExitStack() as stack:
        if row.engine == "vllm-server":
            stack.enter_context(server(file))
        stack.enter_context(Fork(folder / "config.log", "config", file)).output()
        stack.enter_context(Fork(folder / "doctor.log", "doctor", "--config", file)).output()
        with processes(row, file, "first") as forks:
            wait_until((run / "checkpoints" / "step-000003").exists, forks)
            if row.reward == "outage":
                (folder / "down").touch()
                wait_for_pause(forks)
        steps = max(3, batches_in(run / SPOOL)[0]) + (7 if row.extra == "auto_lr" else 2)  # the rate has to rise
        epochs = 4 * steps / len(load_prompt_set(run / "prompts.msgpack").train)
        end = f"--run.epochs={epochs}" if row.extra == "budget" else f"--run.steps={steps}"
        with processes(row, file, "resumed", end) as forks:
            if row.reward == "outage":
                wait_for_pause(forks)
                (folder / "down").unlink()
            wait_until(lambda: all(fork.poll() == 0 for fork in forks), forks)
        logs = "".join(log.read_text() for log in folder.glob("*-*.log"))
        assert not [sign for sign in ("quarantined", " in force: ", "message refused", "are fetched") if sign in logs]
        content = report(folder)
        assert (content["outcome"], content["steps"]) == ("finished", steps)
        assert_account_sums(content)
        assert content["rollouts_by_fate"]["trained"]
        assert not content["tokens"]["stale"]
        assert None not in content["heldout_greedy"] or content["config"]["eval"]["temperature"] != "auto"
        assert not ((row.reward == "outage" or row in EPISODES) and content["without_verdict"])
        assert content["tokens"]["left_out"] or row.extra != "subsample"
        if row.extra == "pace":
            (used,) = set(re.findall(r"weights are published in (/dev/shm\S+)", logs))
            assert not Path(used).exists()
            assert not (run / "weights").exists()
        if row.extra == "memory":
            assert (logs.count("the step was repeated"), logs.count("training waits while")) == (1, 2)
            assert content["history"]["steps"][-1]["stats"]["lowered_tokens"]
        if row.reward == "shaped":
            assert content["heldout_reward"][1] < 0 <= content["heldout_after"]
            assert all(batch["parts"].keys() == {"parity", "brevity"} for batch in content["history"]["steps"])
        # Without a lag, every batch shows whether the engine has computed what the learner computes.
        if row.extra not in ("schedule", "carry_over", "pace"):  # these train other weights than those that sampled
            assert max(batch["stats"]["mismatch"] for batch in content["history"]["steps"]) < AGREEMENT[row.dtype]
        if row.extra == "prefix":  # prefix trees have no padding; for a few rollouts, rows may be cheaper
            trained = [batch["stats"] for batch in content["history"]["steps"] if batch["stats"]["grad_norm"]]
            assert min(stats["padding_share"] for stats in trained) == 0
        checkpoints = sorted((run / "checkpoints").glob("[bs]*"))
        assert len(checkpoints) >= (1 + steps if row.extra == "keep" else 3)
        if row.extra != "stop":  # an engine may generate on until it hears of a stop string
            assert bool(content["tokens"]["extra"]) == (row.extra == "own_method" or row.source == "agent")
        assert (folder / "called").exists() == (row.source == "tools")
        if row.extra == "budget":
            stack.enter_context(Fork(folder / "export.log", "export", run, folder / "out", "--dtype=float32")).output()
            checkpoints.insert(0, folder / "out")
        for checkpoint in effort(checkpoints[:1], checkpoints):
            with Fork(folder / "eval.log", "eval", "--config", file, "--checkpoint", checkpoint) as evaluation:
                assert f"{8 if row.reward == 'ranks' else 4} scored samples" in evaluation.output()
    with _transformers:
        if row.extra != "carry_over":  # it is evaluated during training, so its best model need not be the last
            assert_readable(row, folder, checkpoints[0])
        assert_readable(row, folder, checkpoints[-1])


def assert_readable(row: Row, folder: Path, checkpoint: Path) -> None:
    """Plain transformers or peft finds in a checkpoint the model that was published last, which is a trained one."""
    tokens, start = canary_tokens(VOCABULARY), folder / "model"
    kind = getattr(transformers, (FAMILIES | VISION_FAMILIES)[row.family].architecture)
    published = "checkpoints/best/model" if row.extra == "pace" else "weights/v*"  # a copy from shared memory
    newest = max((folder / "run").glob(f"{published}.safetensors"))
    assert transformers.AutoTokenizer.from_pretrained(checkpoint).chat_template
    if row.weights in ("adapter", "qlora"):
        assert_same_adapter(row, start, newest, checkpoint)
        return
    published = load_file(newest)
    config = transformers.AutoConfig.from_pretrained(start)
    expected = canary_logprobs(kind.from_pretrained(None, config=config, state_dict=published, dtype="float32"), tokens)
    for loader in (kind,) if row.source == "images" else (kind, transformers.AutoModelForCausalLM):
        model = loader.from_pretrained(start, dtype="float32")
        untrained = (canary_logprobs(model, tokens) - expected).abs().median()
        if (checkpoint / "adapter_config.json").exists():
            model = PeftModel.from_pretrained(model, checkpoint)
        else:
            model = loader.from_pretrained(checkpoint, dtype="float32")
            assert load_file(checkpoint / "model.safetensors").keys() == load_file(start / "model.safetensors").keys()
        assert (canary_logprobs(model, tokens) - expected).abs().median() < min(AGREEMENT[row.dtype], untrained / 2)
    tower = {name: tensor for name, tensor in load_file(start / "model.safetensors").items() if "vis" in name}
    now = {name: published[name if name in published else name.replace("vision_model.", "")] for name in tower}
    assert all(torch.equal(now[name].to(one), one) for name, one in tower.items()) == (row.extra != "encoder")


def assert_same_adapter(row: Row, start: Path, published: Path, checkpoint: Path) -> None:
    """A checkpoint or a merged export computes what the published adapter does in peft, on the same base model."""
    tokens, loader = canary_tokens(VOCABULARY), getattr(transformers, FAMILIES[row.family].architecture)

    def base():
        if row.weights != "qlora":
            return loader.from_pretrained(start, dtype="float32")
        four_bits = transformers.BitsAndBytesConfig(**bitsandbytes_arguments(QUANTIZATION, row.dtype))
        return loader.from_pretrained(start, dtype=row.dtype, quantization_config=four_bits)

    with as_folder(published) as adapter:
        expected = canary_logprobs(PeftModel.from_pretrained(base(), adapter), tokens)
    if (checkpoint / "adapter_config.json").exists():
        model = PeftModel.from_pretrained(base(), checkpoint)
    else:
        model = loader.from_pretrained(checkpoint, dtype="float32")
    trained, untrained = ((canary_logprobs(one, tokens) - expected).abs().median() for one in (model, base()))
    assert trained < min(AGREEMENT[row.dtype], untrained / 2)


@contextmanager
def processes(row: Row, file: Path, name: str, *overrides: str) -> Iterator[list[Fork]]:
    """The processes of a run, as on a cluster. The ranks have the variables that torchrun sets."""
    given, resume = ["--config", file, *overrides], ["--resume"] if name == "resumed" else []
    host, port = free_address().removeprefix("tcp://").split(":")
    group = {"WORLD_SIZE": row.ranks, "GROUP_RANK": 0, "MASTER_ADDR": host, "MASTER_PORT": port}
    with ExitStack() as stack:
        forks = [
            Fork(file.with_name(f"{name}-allocator.log"), "allocator", *given, *resume),
            Fork(file.with_name(f"{name}-producer.log"), "producer", *given, "--name=producer-0", hidden=unseen(file)),
            *(
                Fork(file.with_name(f"{name}-rank{rank}.log"), "learner", *given, *resume, RANK=rank, **group)
                for rank in range(row.ranks)
            ),
        ]
        yield [stack.enter_context(fork) for fork in forks]


@contextmanager
def server(file: Path) -> Iterator[None]:
    """`vllm serve` with the flags of docs/scaling.md."""
    config = load_config(file)
    host, port = config.producer.servers[0].removeprefix("http://").split(":")
    arguments = model_arguments(config.model.source, {}, run_images(config)) | {
        **{"host": host, "port": port, "dtype": config.model.dtype, "max_model_len": 128, "max_num_seqs": 16},
        **{"enforce_eager": True, "kv_cache_memory_bytes": 1 << 26, "enable_scale_out": True},
        **{"logprobs_mode": "processed_logprobs", "weight_transfer_config": {"backend": "gvm"}},
    }
    variables = {"VLLM_SERVER_DEV_MODE": 1}
    if config.sampling.truncates:
        arguments["max_logprobs"] = -1
    if config.sends_adapters:
        arguments |= {"enable_lora": True, "max_lora_rank": 8}
        variables["VLLM_ALLOW_RUNTIME_LORA_UPDATING"] = 1
    flags = [
        f"--{'no-' * (value is False)}{name.replace('_', '-')}"
        + ("" if isinstance(value, bool) else f"={value if isinstance(value, str) else json.dumps(value)}")
        for name, value in arguments.items()
        if value or value is False
    ]
    log = file.with_name("server.log")
    with Fork(log, *flags, module="tests.support.forking_vllm", hidden=unseen(file), **variables) as fork:
        wait_until(lambda: log.exists() and "Application startup complete" in log.read_text(), [fork])
        yield


def unseen(file: Path) -> list[Path]:
    """Return the folders that a host has for itself, if weights are served: the learner's, and its own cache."""
    config = load_config(file)
    return (
        [Path(config.run.dir) / "weights", Path(config.producer.weights_cache)] if config.stream.weights_address else []
    )


def wait_for_pause(forks: list[Fork]) -> None:
    log = forks[0].log
    wait_until(lambda: log.exists() and "waits for its reward" in log.read_text(), forks)


def wait_until(condition: Callable[[], bool], forks: list[Fork]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        for fork in forks:
            if fork.poll():
                fork.output()
        assert time.monotonic() < deadline, [fork.log.read_text()[-1000:] for fork in forks]
        time.sleep(0.02)  # other processes: there is no event to wait for
