"""A short run for tuning: `python -m benchmarks.real_tasks.tuning FOLDER TASK SECONDS KEYS [--seed N]`.

Allocator, engine and trainer are those of a run with these KEYS (JSON), but take turns on one thread. So two settings
can be tried at once, without start-up. The time of a run on two cores is modelled from the tokens that each side has
computed. The result is the mean reward of four points in the second half, on training rows that are never trained on.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from benchmarks.real_tasks.tasks import MODEL, WORK
from benchmarks.report import finish, parser
from gvm_stream.unmatched import hide_unmatched

hide_unmatched()

import torch  # noqa: E402

from benchmarks.real_tasks import score_centering  # noqa: E402
from benchmarks.real_tasks.judge import Rows  # noqa: E402
from gvm_stream.allocator import ClosedGroup, Costs, Disposition, Features, OnlineAllocator, Scored  # noqa: E402
from gvm_stream.broker.costs.meter import SHARPNESS  # noqa: E402
from gvm_stream.broker.costs.prefixes import unshared_tokens  # noqa: E402
from gvm_stream.config.allocator_settings import allocator_settings  # noqa: E402
from gvm_stream.config.dotted_keys import nested  # noqa: E402
from gvm_stream.config.file import parse_config  # noqa: E402
from gvm_stream.data.prompts import Prompt  # noqa: E402
from gvm_stream.learner.model import load_and_shard  # noqa: E402
from gvm_stream.learner.ranks import Ranks  # noqa: E402
from gvm_stream.learner.trainer import Trainer  # noqa: E402
from gvm_stream.producers.engines.base import Completion  # noqa: E402
from gvm_stream.producers.engines.transformers.engine import TransformersEngine  # noqa: E402
from gvm_stream.producers.grad_norm_proxy import grad_sq_norm_proxy  # noqa: E402
from gvm_stream.system import keep_freed_memory  # noqa: E402
from gvm_stream.wire.messages import TrainGroup, TrainRollout  # noqa: E402

TRAIN, UNUSED, JUDGED, SAMPLES = 2000, 2100, 60, 3
POINTS = (0.55, 0.7, 0.85, 1.0)
UPDATE_S, ENGINE_STEP_S, PREFILL_S, DECODE_S = 0.35, 0.04, 0.0016, 0.003
PUBLISH_S, OPTIMISER_S, PASS_S, WITH_REFERENCE = 0.25, 0.2, 0.0052, 1.3
FIRST_ACCURACY = {"slots": 0.15, "word_problems": 0.05, "calls": 0.04, "pool": 0.08}


class Sampler(TransformersEngine):
    """Takes its weights from a model in memory, and notes its likeliest tokens for score centering."""

    def follow(self, model: torch.nn.Module, version: int) -> None:
        with torch.inference_mode():
            self._model.load_state_dict(model.state_dict())
        self.version = version
        self._runner.update(recompute=True)

    def note_top_tokens(self) -> None:
        self._budget = 1 << 62  # whole prefills, so that all rows have logits in every step
        logits = self._runner.logits

        def noting(count: int) -> torch.Tensor:
            found = logits(count)
            for place, *top in zip(
                self.progress().items(), *found.softmax(-1).topk(score_centering.TOP_K), strict=True
            ):
                score_centering.ScoreCentering.sampler[place] = tuple(top)
            return found

        self._runner.logits = noting

    def progress(self) -> dict[int, int]:
        return {id: tokens for id, tokens in super().progress().items() if id not in self._waiting}


class Trial:
    def __init__(self, folder: Path, name: str, keys: dict[str, Any], seed: int) -> None:
        task = WORK[name]
        centered = keys.pop("score_centering", False)
        fixed = {"model.path": MODEL, "data.train": "unused.jsonl", "run.steps": 10_000, "learner.device": "cpu"}
        fixed |= {
            "sampling.max_tokens": task.max_tokens,
            "learner.measure_every": 0,
            "learner.micro_batch_tokens": 2048,
        }
        self._config = config = parse_config(nested(fixed | keys | (score_centering.KEYS if centered else {})), "KEYS")
        self._rows = Rows(task, task.rows(folder)[0][: UNUSED + len(POINTS) * JUDGED])
        self._allocator = self._make_allocator(FIRST_ACCURACY[name], seed)
        self._sampler = Sampler(**self._rows.engine_arguments(64, seed))
        if centered:
            self._sampler.note_top_tokens()
        self._model = load_and_shard(MODEL, config, Ranks())
        self._trainer = Trainer(config, self._model)
        self._responses: dict[int, Completion] = {}

    def run(self, limit: float) -> dict[str, Any]:
        lag, rewards, times = self._config.allocation.max_lag, [], []
        first = self._sample() / (lag + 1)
        sampled, trained = [first * (batch + 1) for batch in range(lag + 1)], 0.0
        sampling = [first] * (lag + 1)
        while True:
            batch = self._allocator.committed_steps
            times.append((sampling[batch], self._train(batch)))
            trained = max(trained, sampled[batch]) + times[-1][1]
            self._set_costs(np.mean(times[-8:], axis=0))
            while len(rewards) < len(POINTS) and trained * (1 + 0.5 / (batch + 1)) > limit * POINTS[len(rewards)]:
                first_row = UNUSED + len(rewards) * JUDGED
                rewards.append(self._rows.rewards(self._sampler, range(first_row, first_row + JUDGED), SAMPLES))
            if len(rewards) == len(POINTS):
                break
            sampling.append(self._sample())
            sampled.append(max(sampled[-1], trained) + sampling[-1])
        every, calibration = np.concatenate(rewards), self._allocator.calibration
        return {
            "reward": round(every.mean(), 3),
            f"pass@{SAMPLES}": round((every >= 0.5).any(axis=1).mean(), 3),
            "points": [round(one.mean(), 2) for one in rewards],
            "batches": len(times),
            "tokens": self._allocator.account.generated,
            "seconds_a_batch": np.mean(times, axis=0).round(1).tolist(),
            "calibration_error": round(calibration.error() or 0, 3),
        }

    def _make_allocator(self, accuracy: float, seed: int) -> OnlineAllocator:
        config, tokens, rows = self._config, self._rows.tokens[:TRAIN], self._rows.rows[:TRAIN]
        settings = allocator_settings(config.allocation, max_tokens=config.sampling.max_tokens, steps=config.run.steps)
        allocator = OnlineAllocator(msgspec.structs.replace(settings, truncated_last=True), seed=seed)
        ids, prompts = (
            list(map(str, range(TRAIN))),
            [Prompt(id="", text="", tokens=t.tobytes(), answer="") for t in tokens],
        )
        allocator.add(ids, [config.allocation.prompt_token_cost * len(one) for one in tokens])
        allocator.set_prompt_tokens(ids, unshared_tokens(prompts, settings.prompts_per_step))
        if settings.learns:
            columns = sorted({column for row in rows for column in row} - {"prompt", "answer"})
            labels = {column: [row.get(column) for row in rows] for column in columns}
            allocator.describe(ids, Features(tokens=tokens, labels=labels))
            allocator.expect(64 * accuracy, 64 * (1 - accuracy))
        return allocator

    def _sample(self) -> float:
        """Sample all that the lag allows, and return the modelled time."""
        allocator, engine, items = self._allocator, self._sampler, {}
        steps, prefilled, generated = 0, engine.prefilled_tokens, engine.generated_tokens
        rounds = allocator.planner.capabilities.design != "planned"
        while True:
            for item in allocator.ask(max(72 - len(items), 0), engine.version):
                items[item.rollout_id] = item
                engine.submit(self._rows.request(item.rollout_id, int(item.prompt), keep_prompt=rounds))
            if not items:
                prefilled, generated = engine.prefilled_tokens - prefilled, engine.generated_tokens - generated
                return UPDATE_S + ENGINE_STEP_S * steps + PREFILL_S * prefilled + DECODE_S * generated
            steps += 1
            for done in engine.step():
                item, self._responses[done.id] = items.pop(done.id), done
                reward = self._rows.reward(int(item.prompt), done)
                outcome = Scored(
                    reward=reward,
                    success=reward >= 0.5,
                    tokens=len(done.tokens),
                    seconds=0.0,
                    oldest_version=engine.version,
                    truncated=done.finish == "length",
                    grad_sq_norm=grad_sq_norm_proxy(done.sampled),
                )
                allocator.tell(done.id, item.attempt, outcome)

    def _train(self, batch: int) -> float:
        """Train on a batch, and return the modelled time."""
        steps = self._trainer.trained_steps
        result = self._trainer.train(batch, list(map(self._train_group, self._allocator.batch(batch))), lambda: None)
        self._allocator.commit(batch, batch + 1, {Disposition(name): ids for name, ids in result.fates.items()})
        self._sampler.follow(self._model, batch + 1)
        passes = PASS_S * result.stats.computed_tokens * (WITH_REFERENCE if self._config.learner.kl_coefficient else 1)
        return PUBLISH_S + OPTIMISER_S * (self._trainer.trained_steps - steps) + passes

    def _train_group(self, group: ClosedGroup) -> TrainGroup:
        responses = [self._responses[member.rollout_id] for member in group.members]
        rollouts = tuple(
            TrainRollout(
                work=member.rollout_id,
                reward=member.reward,
                success=member.success,
                tokens=done.tokens.tobytes(),
                logprobs=done.logprobs.tobytes(),
                spans=done.spans,
                truncated=done.finish == "length",
                lag=group.step - member.oldest_version,
                coefficient=member.coefficient,
            )
            for member, done in zip(group.members, responses, strict=True)
        )
        tokens = self._rows.tokens[int(group.prompt)].tobytes()
        fields = {"group": group.group, "prompt": group.prompt, "weight": group.weight, "prior": group.prior}
        return TrainGroup(**fields, prompt_tokens=tokens, shadow=group.shadow, rollouts=rollouts)

    def _set_costs(self, seconds: np.ndarray) -> None:
        sampling, training = seconds**SHARPNESS / (seconds**SHARPNESS).sum()
        fixed = sampling * UPDATE_S + training * (PUBLISH_S + 3 * OPTIMISER_S * self._config.learner.mini_batches)
        costs = Costs(
            prompt_token=sampling * PREFILL_S,
            generated_token=sampling * 1.5 * DECODE_S,
            trained_token=training * PASS_S,
            batch=fixed,
        )
        self._allocator.set_costs(costs, allocate=self._config.allocation.cost == "seconds")


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("folder", type=Path)
    arguments.add_argument("task", choices=WORK)
    arguments.add_argument("seconds", type=float)
    arguments.add_argument("keys", type=json.loads)
    arguments.add_argument("--seed", type=int, default=100)
    options = arguments.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory(2000 << 20)
    given = {"task": options.task, "seconds": options.seconds, "seed": options.seed, "keys": dict(options.keys)}
    result = Trial(options.folder, options.task, options.keys, options.seed).run(options.seconds)
    finish(given | result, as_json=options.json)


if __name__ == "__main__":
    main()
