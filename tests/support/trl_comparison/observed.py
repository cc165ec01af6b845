"""What is observed of either trainer, and the means of observing that both share."""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

Facts = dict[str, Any]
"""Observations by the name of the quantity."""


@dataclass
class Group:
    """The completions of one row, as TRL has treated them. Each stage of gvm-stream starts from these values, so that
    one difference does not hide the next."""

    split: str
    row: int
    numbers: range
    prompt: list[int] = field(default_factory=list)
    completions: list[list[int]] = field(default_factory=list)
    sampled: list[list[int]] = field(default_factory=list)
    """For each token of each completion, 1 if it is the model's and 0 if it is a tool's."""
    truncated: list[bool] = field(default_factory=list)
    rewards: list[float] = field(default_factory=list)


def trainable(model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    return {name.removeprefix("base_model.model."): one for name, one in model.named_parameters() if one.requires_grad}


def move(model: torch.nn.Module) -> None:
    """Move the policy away from its reference, so that a KL penalty has a gradient. New adapters lose their random
    start."""
    parameters = trainable(model)
    new = not any(one.any() for name, one in parameters.items() if "lora_B" in name)
    for name, one in parameters.items():
        noise = torch.randn(one.shape, generator=torch.Generator().manual_seed(zlib.crc32(name.encode())))
        one.data.mul_(not (new and "lora_A" in name)).add_(0.03 * noise)


def staleness(number: int, length: int) -> torch.Tensor:
    """Return what an older policy adds to the log-probs of a completion, so that ratios are clipped."""
    return 0.4 * torch.sin(number + 0.7 * torch.arange(length))


@contextmanager
def watched_steps(model: torch.nn.Module, facts: Facts) -> Iterator[None]:
    """Record the optimiser's settings and the mean gradient of its steps, which change no weight."""
    names, steps, decay = {one: name for name, one in trainable(model).items()}, [], {}

    def record(optimizer: torch.optim.Optimizer, *_: object) -> None:
        groups = optimizer.param_groups
        decay.update({names[one]: group["weight_decay"] for group in groups for one in group["params"] if one in names})
        embedding = decay.pop(names.get(model.get_input_embeddings().weight, ""), 0)
        settings = repr((*groups[0].get("betas", ()), groups[0].get("eps")))
        facts.update({"weight decay": decay, "weight decay of embeddings": embedding, "optimiser": settings})
        if all(one.grad is None for one in names):  # a further optimiser of the same step
            return
        steps.append({name: torch.zeros_like(one) if one.grad is None else one.grad for one, name in names.items()})
        model.zero_grad()

    with register_optimizer_step_pre_hook(record):
        yield
    ordered = sorted(names.values())
    flat = [torch.cat([step[name].flatten() for name in ordered]) for step in steps]
    facts["trained parameters"] = ordered
    facts["gradient"] = torch.stack(flat).mean(0) if flat else torch.zeros(sum(one.numel() for one in names))


def received(log: Path, size: int) -> Facts:
    """Return what the reward functions have written to the log, which is removed. Groups have `size` completions."""
    calls = []
    log.touch()
    with log.open("rb") as file:
        while file.peek(1):
            calls.append(pickle.load(file))
    log.unlink()
    found: dict[str, list[str]] = {"prompts": [], "completions": [], "columns": []}
    for name, lists, _ in calls:
        for key, values in lists.items():
            pairs = zip(lists["completion_ids"], values, strict=True)
            found.get(key, found["columns"]).extend(repr((name, key, *pair)) for pair in pairs)
    return {
        **{f"{key} of rewards": sorted(values) for key, values in found.items()},
        "whole groups": all(len(lists["completions"]) % size == 0 for _, lists, _ in calls),
        "trainer_state": sorted({steps for _, _, steps in calls}),
    }
