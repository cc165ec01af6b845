"""Runs the first batch and an evaluation in TRL's trainer, with given tokens in the place of `generate`."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import TrainerCallback
from trl import GRPOTrainer, is_conversational

from tests.support.trl_comparison.observed import Facts, Group, move, received, staleness, watched_steps
from tests.support.trl_comparison.scripts import Script


class OneBatch(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
        control.should_training_stop = state.global_step * args.gradient_accumulation_steps >= args.steps_per_generation
        control.should_save = control.should_evaluate = False


class Watched(GRPOTrainer):
    def __init__(self, script: Script, call: dict[str, Any]) -> None:
        super().__init__(**call, callbacks=[OneBatch()])
        self.script, self.model.generate = script, self._given_tokens
        self.groups: list[Group] = []
        self.advantages: list[float] = []
        self._open: list[Group] = []

    def _given_tokens(self, input_ids: torch.Tensor, generation_config: Any, **_: object) -> torch.Tensor:
        if self._begun:
            turns = [*map(self.script.continued, input_ids.tolist())]
        else:
            turns = [self.script.sampled(number) for group in self._open for number in group.numbers]
        tokens, self._begun = pad_sequence([*map(torch.tensor, turns)], batch_first=True), True
        return torch.cat([input_ids, tokens[:, : generation_config.max_new_tokens]], 1)

    def _generate_and_score_completions(self, inputs: list[dict[str, Any]]) -> dict[str, Any]:
        training, first = self.model.training, self.groups[-1].numbers.stop if self.groups else 0
        data = self.train_dataset if training else self.eval_dataset
        rows = [*map(repr, data["one"] if isinstance(data, dict) else data)]
        size, split = (self.num_generations, "train") if training else (self.num_generations_eval, "heldout")
        self._open = [
            Group(split, rows.index(repr(inputs[at])) + 1, range(first + at, first + at + size))
            for at in range(0, len(inputs), size)
        ]
        self.groups += self._open
        self._begun = False
        batch = super()._generate_and_score_completions(inputs)
        for group, ids, mask in zip(self._open, batch["prompt_ids"][::size], batch["prompt_mask"][::size], strict=True):
            group.prompt = ids[mask.bool()].tolist()
        if training:
            self.advantages += batch["advantages"].tolist()
        if training and self.script.has("stale"):
            ids, mask = (torch.cat([batch[f"prompt_{of}"], batch[f"completion_{of}"]], 1) for of in ("ids", "mask"))
            count, length = batch["completion_ids"].shape
            with torch.no_grad():
                now = self._get_per_token_logps_and_entropies(self.model, ids, mask, length)[0]
            batch["old_per_token_logps"] = now + torch.stack([staleness(first + n, length) for n in range(count)])
        return batch

    def _generate(self, prompts: list[object]) -> tuple[Any, ...]:
        _, ids, masks, *_ = found = super()._generate(prompts)
        left = iter(masks or [[1] * len(tokens) for tokens in ids])
        for group in self._open:
            group.sampled = [next(left) for _ in group.numbers]
        return found

    def _calculate_rewards(self, inputs: object, prompts: object, texts: object, ids: list[list[int]]) -> torch.Tensor:
        parts = super()._calculate_rewards(inputs, prompts, texts, ids)
        rewards = (parts * self.reward_weights).nansum(1).masked_fill(parts.isnan().all(1), math.nan)
        owners = [group for group in self._open for _ in group.numbers]
        for group, tokens, reward in zip(owners, ids, rewards.tolist(), strict=True):
            group.completions.append(tokens)
            group.truncated.append(tokens[-1] not in self.eos_token_ids)
            group.rewards.append(reward)
        return parts


def _by_prompt(row: dict[str, Any]) -> bool:
    """Return whether the prompt of a row is a conversation. If the row also has `messages` or `completion`, TRL reads
    whichever a set yields first, so that its results would depend on the hash seed."""
    return is_conversational({"prompt": row["prompt"]} if "prompt" in row else row)


@patch("trl.trainer.grpo_trainer.is_conversational", _by_prompt)
def run_trl(script: Script, call: dict[str, Any], log: Path) -> tuple[Facts, list[Group]]:
    trainer, facts = Watched(script, call), {}
    args, sampler = trainer.args, trainer.generation_config
    move(trainer.model)
    with watched_steps(trainer.model, facts):
        trainer.train()
    facts["batch"] = [len(group.numbers) for group in trainer.groups]
    if script.has("evaluation"):
        trainer.evaluate()
        facts["evaluation interval"] = args.eval_steps
        if log.exists() or args.num_generations_eval:
            facts["evaluation samples"] = [trainer.num_generations_eval] * 2
    steps, groups = trainer.state.max_steps, trainer.groups
    rates = [args.learning_rate * trainer.lr_scheduler.lr_lambdas[0](step) for step in range(steps)]
    warmup = args.get_warmup_steps(steps)
    return facts | received(log, args.num_generations) | {
        "training rows": len(trainer.train_dataset),
        "prompt tokens": [group.prompt for group in groups],
        "sampler": [sampler.temperature, sampler.top_p, sampler.top_k or 0, sampler.min_p or 0],
        "suppressed tokens": trainer.model.generation_config.suppress_tokens,
        "ends of responses": [group.completions for group in groups],
        "sampled tokens": [group.sampled for group in groups],
        "truncated": [group.truncated for group in groups],
        "rewards": torch.tensor([reward for group in groups for reward in group.rewards]),
        "advantages": torch.tensor(trainer.advantages),
        "warm-up": torch.tensor(rates[:warmup]) * 1e6,
        "learning rates": torch.tensor(rates[warmup:]) * 1e6,
    }, groups
