"""TRL's real asynchronous trainer with a real vLLM server, on a CPU.

Two things of TRL exist for GPUs only and are replaced: FlashAttention and the question for the speed of the GPU. The
weights travel as LoRA adapters, because NCCL needs GPUs, too.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from gvm_stream.integrations.checkpoints import load_state
from tests.support import ROOT, forks
from tests.support.vllm_server_process import FLAGS, vllm_serve

SERVED_WITH = [flag for flag in FLAGS if flag not in ("--skip-tokenizer-init", "--enable-scale-out")]
LORA = ["--enable-lora", "--max-lora-rank=16", "--max-loras=6"]

SCRIPT = """
from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()
import json
import multiprocessing
import sys
from types import SimpleNamespace

import torch
import trl.trainer.async_grpo_trainer as on_gpus
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoTokenizer, PrinterCallback
from trl import AsyncGRPOConfig

from examples.trl_grpo import TASK, questions, right
from gvm_stream.allocator import Rollouts, Settings
from gvm_stream.integrations.trl import AsyncGRPOTrainer


def attention(q, k, v, cu_seqlens_q, cu_seqlens_k, softmax_scale, **_):
    parts = []
    for a, b, c, d in zip(cu_seqlens_q[:-1], cu_seqlens_q[1:], cu_seqlens_k[:-1], cu_seqlens_k[1:], strict=True):
        parts.append(torch.nn.functional.scaled_dot_product_attention(
            q[a:b].transpose(0, 1), k[c:d].transpose(0, 1), v[c:d].transpose(0, 1), scale=softmax_scale,
            attn_mask=torch.ones(b - a, d - c, dtype=torch.bool).tril(int((d - c) - (b - a))), enable_gqa=True,
        ).transpose(0, 1))
    return torch.cat(parts)


if __name__ == "__main__":
    on_gpus._flash_attn = lambda *_: SimpleNamespace(
        flash_attn_varlen_func=lambda q, k, v, **options: attention(q, k, v, **options)
    )
    on_gpus.get_peak_flops_per_device = lambda *_: None
    context = multiprocessing.get_context("forkserver")  # the workers of both trainers share their imports
    context.set_forkserver_preload(["gvm_stream.integrations.trl_async", "gvm_stream.integrations.trl"])
    multiprocessing.get_context = lambda method=None: context
    url, folder = sys.argv[1:]
    for steps in (3, 4):
        arguments = AsyncGRPOConfig(
            output_dir=folder, vllm_server_base_url=url, num_generations=12, max_completion_length=60, max_steps=steps,
            token_budget=400, use_cpu=True, bf16=False, gradient_checkpointing=False, report_to=[],
            max_concurrent_rollouts=24, max_staleness=2, disable_tqdm=True, logging_steps=1,
        )
        rows = Dataset.from_list(questions("train.jsonl")[:12] if steps == 3 else questions("train.jsonl")[10::-1])
        trainer = AsyncGRPOTrainer(
            str(TASK / "model"), right, arguments, train_dataset=rows,
            processing_class=AutoTokenizer.from_pretrained(TASK / "model", padding_side="left"),
            peft_config=LoraConfig(r=16, target_modules=["q_proj", "v_proj"]),
            allocation=Settings(policy="adaptive", budget=Rollouts(rollouts=4)), success="right",
        )
        trainer.remove_callback(PrinterCallback)
        trainer.train(resume_from_checkpoint=steps == 4)
    print("LOG", json.dumps(trainer.state.log_history))
"""


@pytest.mark.vllm
def test_a_vllm_server_samples_as_many_rollouts_as_the_allocator_says(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    # TRL sends no key.
    variables = {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1", "VLLM_API_KEY": ""}
    model = ROOT / "examples" / "arithmetic" / "model"
    with vllm_serve(model, tmp_path / "log", flags=[*SERVED_WITH, *LORA], variables=variables) as served:
        done = forks.run(script, served.url, tmp_path / "out", vllm=True)
    assert done.returncode == 0, done.stderr[-3000:]
    (line,) = (line for line in done.stdout.splitlines() if line.startswith("LOG "))
    steps = [entry for entry in json.loads(line.removeprefix("LOG ")) if "batch/groups_per_step" in entry]
    assert len(steps) == 4
    resumed = load_state(tmp_path / "out" / "checkpoint-4")
    assert resumed is not None
    assert len(resumed["ids"]) == 12  # with a row that only the first run had
    # A group that two steps share counts in the first.
    samples, groups = (sum(step[f"batch/{of}_per_step"] for step in steps) for of in ("samples", "groups"))
    assert 2 <= samples / groups <= 7  # 4 on average, where TRL alone would have 12
    assert any("allocation/rollouts/mean" in step for step in steps)
    # A step has a few groups only, which may all succeed or all fail.
    assert all(0 <= step["reward"] <= 1 for step in steps if "reward" in step)
    assert any(step.get("reward", 0) > 0 for step in steps)
