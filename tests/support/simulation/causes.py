"""Simulated runs with one known fault each. The broker is the real one; the model and its reward are made up."""

from __future__ import annotations

import json
import struct
from dataclasses import dataclass, field
from statistics import fmean
from unittest.mock import Mock

import msgspec

from gvm_stream.allocator.types import Scored, Unscorable
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.payload import pack
from gvm_stream.stream.protocol.samples import decode_group
from tests.support.scripted_peers import prompt_set
from tests.support.simulation.learner import Learner
from tests.support.simulation.producer import Producer, rollout_for
from tests.support.simulation.scenario import MAX_TOKENS, Scenario
from tests.support.simulation.world import World

PROMPTS, HELDOUT, TARGET_KL = 80, 100, 1e-4
TWO_PARTS = {"verifier.functions": {"rewards.py:routing": 1.0, "rewards.py:brevity": 0.3}}


@dataclass(frozen=True)
class Job:
    """By default, a sound run in which the model learns nothing."""

    pass_rate: float = 0.4
    gain: float = 0.0
    """Rise of the pass rate with each update."""
    truncated: float = 0.0
    constant: float | None = None
    noise: float = 0.0
    """Share of the verdicts that are reversed."""
    errors: float = 0.0
    no_verdict: float = 0.0
    wrong_golds: int = 0
    """Number of training rows to which the model always gives one answer, which is rejected."""
    update_kl: float = TARGET_KL
    lr_warning: str = ""
    keys: dict[str, object] = field(default_factory=dict)
    stop_at: int = 0
    """Batch after which the run is interrupted."""
    resumes: bool = False


def report_of(job: Job, folder, seed: int = 0) -> dict:
    """Run the job, and return its report as it is read from report.json."""
    keys = {
        "run.recipe": "recommended",
        "run.seed": seed,
        "run.steps": 30,
        "allocation.prompts_per_step": 12,
        "eval.prompts": HELDOUT,
        "eval.samples": 2,
        "eval.greedy": False,
        "sampling.max_tokens": MAX_TOKENS,
    }
    world = JobWorld(Scenario(seed, keys | job.keys), folder, prompt_set(PROMPTS, HELDOUT))
    world.job, world.promises = job, Mock()
    while not world.report:
        world.next_event()
        if 0 < job.stop_at == world.allocator.state.allocator.committed_steps and not world.was_stopped:
            world.was_stopped = True
            world.allocator.broker.stop("interrupted", world.now)
    return json.loads(msgspec.json.encode(world.report))


class JobProducer(Producer):
    def _judged(self, order, first):
        job, rng = self.world.job, self.rng
        if rng.random() < job.no_verdict:
            return rollout_for(order, Unscorable(reason="the judge does not answer", tokens=4, seconds=1.0))
        split, row = order.prompt.split("-")
        truncated, error = rng.random() < job.truncated, rng.random() < job.errors
        has_wrong_gold = split == "train" and int(row) <= job.wrong_golds
        is_right = rng.random() < job.pass_rate + job.gain * self.world.models[first].updates and not truncated
        answer = 0 if is_right or has_wrong_gold else rng.randrange(1, 9)
        success = (is_right and not has_wrong_gold and not error) != (rng.random() < job.noise)
        tokens = MAX_TOKENS if truncated else 4 + answer
        reward, parts = float(success), {}
        if "verifier.functions" in job.keys:
            parts = {"routing": reward, "brevity": 1 - tokens / MAX_TOKENS}
            reward += 0.3 * parts["brevity"]
        if job.constant is not None:
            reward, success = job.constant, job.constant >= 0.5
        outcome = Scored(
            reward=reward, success=success, tokens=tokens, seconds=1.0, oldest_version=first, truncated=truncated
        )
        content = struct.pack("<i", answer) * tokens, struct.pack("<f", -0.5) * tokens
        return rollout_for(
            order,
            outcome,
            payload=pack(*content, ((first, 0, tokens),), truncated=truncated),
            parts=parts,
            guessed=bool(parts) or job.constant is not None,
            rejected="" if success or truncated else str(answer),
            error="ValueError: no number" if error else "",
        )


class JobLearner(Learner):
    def training(self, batch, plan):
        self._groups = [decode_group(group).rollouts for group in batch.groups]
        return super().training(batch, plan)

    def send(self, message):
        if isinstance(message, m.StepDone):
            job = self.world.job
            stats = msgspec.structs.replace(
                message.stats,
                cut_share=fmean([rollout.truncated for group in self._groups for rollout in group] or [0]),
                unsolved_groups=sum(not any(rollout.success for rollout in group) for group in self._groups),
                lr=self.config.learner.base_lr * message.trained,
                update_kl=job.update_kl,
                update_kl_target=TARGET_KL,
                lr_warning=job.lr_warning,
            )
            message = msgspec.structs.replace(message, stats=stats)
        super().send(message)


class JobWorld(World):
    producer_class, learner_class = JobProducer, JobLearner
    was_stopped = False

    def ended(self, report):
        if report["outcome"] == "interrupted" and self.job.resumes:
            self._kill_all()
        else:
            self.report = report
