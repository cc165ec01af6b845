"""CPU seconds and memory of a delta and of a merge for 1 GB of bfloat16 weights.

The model has two layers of Qwen2.5-7B's shapes and an adapter of rank 16. The delta changes 3 % of the weights, and is
encoded and applied chunk by chunk, without reading or writing. The merge writes its file, into /dev/shm. Each figure is
the least of three, on one thread; memory is the peak of the process without mapped files.

    python -m benchmarks.resources.weight_updates --json
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil

from benchmarks.common.report import finish, machine, parser
from gvm_stream.stream.weights import delta
from gvm_stream.stream.weights.checksums import checksum, read_chunk

REPEATS = 3


def make_model(folder: Path) -> None:
    import torch
    from transformers import Qwen2Config

    from gvm_stream.config import LearnerSection
    from gvm_stream.learner.lora import adapter_file, adapter_weights, add_adapter
    from gvm_stream.models.loading import skeleton

    sizes = {"hidden_size": 3584, "intermediate_size": 18_944, "num_attention_heads": 28, "num_key_value_heads": 4}
    model = skeleton(Qwen2Config(vocab_size=4736, num_hidden_layers=2, **sizes)).bfloat16().to_empty(device="cpu")
    torch.manual_seed(0)
    for weight in model.parameters():
        weight.data.copy_(0.02 * torch.randn(weight.shape[-1]))
    model.save_pretrained(folder)
    add_adapter(model, LearnerSection(lora_rank=16), None)
    factors = {name: 0.01 * torch.randn_like(factor) for name, factor in adapter_weights(model).items()}
    (folder / "adapter").write_bytes(adapter_file(model, factors))


def time_delta(file: Path) -> dict[str, float]:
    rng, count = np.random.default_rng(0), delta.CHUNK_BYTES // 2
    steps = ((rng.random(count) < 0.03) * rng.choice([-1, 1], count) * rng.geometric(0.7, count)).astype("<u2")
    seconds, size = 0.0, 0
    for offset in range(0, file.stat().st_size - delta.CHUNK_BYTES, delta.CHUNK_BYTES):
        old = read_chunk(file, offset)
        new = (np.frombuffer(old, "<u2") + steps).tobytes()
        seconds -= time.process_time()
        encoded = delta.encode_delta(old, new)
        seconds += time.process_time()
        chunk = bytearray(old)  # as the host has just read it
        seconds -= time.process_time()
        delta.patch(chunk, encoded)
        seconds, size = seconds + time.process_time(), size + len(encoded)
        assert chunk == new
    return {"seconds": seconds, "bytes": size}


def time_merge(folder: Path) -> dict[str, object]:
    command, pipe = [sys.executable, "-m", "gvm_stream.stream.weights.merger", str(folder), "bfloat16"], subprocess.PIPE
    target, times = folder / "merged", []
    with psutil.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1) as merger:
        for _ in range(1 + REPEATS):  # the first loads the model
            target.unlink(missing_ok=True)
            print(json.dumps([str(folder / "adapter"), str(target)]), file=merger.stdin)
            assert merger.stdout.readline() == '""\n'
            times.append(sum(merger.cpu_times()[:2]))
        status = dict(line.split(":", 1) for line in Path(f"/proc/{merger.pid}/status").read_text().splitlines())
    peak, *mapped = (int(status[key].split()[0]) << 10 for key in ("VmHWM", "RssFile", "RssShmem"))
    return {"seconds": min(np.diff(times)), "memory": peak - sum(mapped), "checksum": checksum(target)}


def main() -> None:
    options = parser(__doc__).parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        make_model(folder := Path(name))
        deltas = [time_delta(folder / "model.safetensors") for _ in range(REPEATS)]
        found = {"delta": min(deltas, key=lambda one: one["seconds"]), "merge": time_merge(folder)}
    finish({"benchmark": "weight_updates", "machine": machine(), **found}, as_json=options.json)


if __name__ == "__main__":
    main()
