"""What a GPU does for a task when nothing else is in the way: vLLM alone, and a bare compiled step of a Llama."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.attention.flex_attention import BlockMask, create_block_mask, flex_attention

from benchmarks.gpu.race.trial import LOOPBACK, ROLLOUTS, Trial

QUEUES = {"awaited": (256, 256), "queue_256": (1536, 256), "queue_1024": (3072, 1024)}
"""Number of rollouts, and how many of them run at a time."""
TOKENS, PROMPT, HEAD = 16384, 100, 64
"""Tokens of the learner's pass and of each prompt in it, and the size of an attention head."""


def engine(trial: Trial) -> dict[str, Any]:
    """Return the seconds per 256 rollouts, for a batch that is awaited whole and for queues that never run empty."""
    os.environ |= LOOPBACK | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    from vllm import LLM, SamplingParams

    sizes = {"max_model_len": 1024, "max_num_seqs": 1024, "max_cudagraph_capture_size": 1024}
    memory = {"kv_cache_memory_bytes": 12 << 30, "gpu_memory_utilization": 0.1}
    llm = LLM(trial.model, logprobs_mode="processed_logprobs", **sizes, **memory)
    chats = [[{"role": "user", "content": row["prompt"]}] for row in trial.task.train[:2048]]
    prompts = llm.get_tokenizer().apply_chat_template(chats, add_generation_prompt=True, return_dict=False)
    sampling = SamplingParams(max_tokens=trial.task.max_tokens, logprobs=0, detokenize=False)

    def seconds(rollouts: int, at_once: int) -> float:
        llm.llm_engine.engine_core.engine_core.scheduler.max_num_running_reqs = at_once
        llm.reset_prefix_cache()
        started = time.perf_counter()
        llm.generate([{"prompt_token_ids": prompts[n // 2]} for n in range(rollouts)], sampling, use_tqdm=False)
        return round(ROLLOUTS * (time.perf_counter() - started) / rollouts, 3)

    trial.take_turn()
    seconds(*QUEUES["awaited"])
    return {name: seconds(*queue) for name, queue in QUEUES.items()}


def learner(trial: Trial) -> dict[str, Any]:
    """Return the tokens per second of forward and backward passes on packed rows, and the seconds of an update."""
    config = json.loads(Path(trial.model, "config.json").read_text())
    width, mlp, heads = config["hidden_size"], config["intermediate_size"], config["num_attention_heads"]
    attended = (heads + 2 * config["num_key_value_heads"]) * HEAD
    of_layer = [(width,), (attended, width), (width, heads * HEAD), (width,), (2 * mlp, width), (width, mlp)]
    shapes = [(config["vocab_size"], width), *of_layer * config["num_hidden_layers"]]
    masters = [0.02 * torch.randn(shape, device="cuda") for shape in shapes]
    embedding, *layers = copies = [master.bfloat16().requires_grad_() for master in masters]
    optimizer = torch.optim.AdamW(masters, 1e-6, fused=True)
    mask, angles, response = _packed_rows()
    ids = torch.randint(config["vocab_size"], (TOKENS,), device="cuda")
    layer, loss, round_into = torch.compile(_layer), torch.compile(_loss), torch.compile(_round_into, dynamic=True)

    def passes() -> None:
        states = embedding[ids]
        for first in range(0, len(layers), len(of_layer)):
            states = layer(states, layers[first : first + len(of_layer)], mask, *angles)
        loss(states[response], embedding, ids[response]).backward()

    def update() -> None:
        for master, copy in zip(masters, copies, strict=True):
            master.grad = copy.grad.float()
        torch.nn.utils.clip_grad_norm_(masters, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        for master, copy in zip(masters, copies, strict=True):
            round_into(master.view(-1), copy.data.view(-1))

    trial.take_turn()
    return {"tokens_per_s": round(TOKENS / _seconds(passes)), "update_s": round(_seconds(update), 3)}


def _packed_rows() -> tuple[BlockMask, tuple[Tensor, Tensor], Tensor]:
    """Return the mask of rows with log-normal lengths, their rotary cosines and sines, and the responses' places."""
    lengths = random.Random(0)
    pairs = [(n, at) for n in range(400) for at in range(PROMPT + min(512, int(lengths.lognormvariate(5.1, 0.5))))]
    row, position = torch.tensor(pairs[:TOKENS], device="cuda").T.contiguous()
    mask = create_block_mask(lambda b, h, q, k: (q >= k) & (row[q] == row[k]), None, None, TOKENS, TOKENS, "cuda")
    angle = position[:, None, None] * 1e5 ** -(torch.arange(HEAD // 2, device="cuda") / (HEAD // 2))
    response = (position >= PROMPT).nonzero()[:, 0]
    return mask, (angle.cos().bfloat16(), angle.sin().bfloat16()), response[: len(response) // 1024 * 1024]


def _layer(states: Tensor, weights: list[Tensor], mask: BlockMask, cos: Tensor, sin: Tensor) -> Tensor:
    def rotated(heads: Tensor) -> Tensor:
        left, right = heads.chunk(2, -1)
        return torch.cat([left * cos - right * sin, right * cos + left * sin], -1)

    first_norm, projection, output, second_norm, gate_and_up, down = weights
    projected = functional.linear(functional.rms_norm(states, first_norm.shape, first_norm), projection)
    queries, keys = output.shape[1] // HEAD, (len(projection) - output.shape[1]) // (2 * HEAD)
    query, key, value = projected.view(TOKENS, -1, HEAD).split([queries, keys, keys], 1)
    by_head = (one.transpose(0, 1)[None] for one in (rotated(query), rotated(key), value))
    attended = flex_attention(*by_head, block_mask=mask, enable_gqa=True)[0].transpose(0, 1).reshape(TOKENS, -1)
    states = states + functional.linear(attended, output)
    gate, up = functional.linear(functional.rms_norm(states, second_norm.shape, second_norm), gate_and_up).chunk(2, -1)
    return states + functional.linear(functional.silu(gate) * up, down)


def _loss(states: Tensor, head: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(functional.linear(states, head).float(), targets)


def _round_into(master: Tensor, copy: Tensor) -> None:
    noise = torch.randint(1 << 16, master.shape, dtype=torch.int32, device=master.device)
    copy.copy_(((master.view(torch.int32) + noise) & -(1 << 16)).view(torch.float32))


def _seconds(work: Callable[[], None], repeats: int = 3) -> float:
    work()  # which compiles
    torch.cuda.synchronize()
    started = time.perf_counter()
    for _ in range(repeats):
        work()
    torch.cuda.synchronize()
    return (time.perf_counter() - started) / repeats
