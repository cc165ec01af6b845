"""Takes a call through `train` up to the start of its processes, and then does their work in this process."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import nullcontext
from itertools import groupby
from pathlib import Path
from typing import Any
from unittest import mock

import anyio
import msgspec
import numpy as np
import torch
import trio

from gvm_stream import train
from gvm_stream.config import Config
from gvm_stream.errors import DataError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.learning_rate.lr_schedule import rate_scale
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.step.batch_plan import plan_batch
from gvm_stream.learner.trainer import Trainer
from gvm_stream.methods import load_methods
from gvm_stream.models.tokens import load_tokenizer, response_decoder
from gvm_stream.producers.engines.base import Request
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED, Span
from gvm_stream.stream.protocol.samples import decode_group
from gvm_stream.tasks.data import prepare
from gvm_stream.tasks.data.prompt_store import describe, load_prompt_set
from gvm_stream.tasks.data.prompts import PromptSet
from gvm_stream.verify.parts import comparing
from gvm_stream.verify.parts.gather import parts_of
from gvm_stream.verify.parts.messages import PartCall, PartResult
from gvm_stream.verify.parts.reward_models import RewardModels
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.python_and_http import awaited_function
from gvm_stream.verify.reward_function import function_forms
from gvm_stream.verify.verdict import VerifyItem
from tests.support.trl_comparison.environments import MARK
from tests.support.trl_comparison.episodes import play
from tests.support.trl_comparison.objects import VOCABULARY
from tests.support.trl_comparison.observed import Facts, Group, move, received, staleness, watched_steps
from tests.support.trl_comparison.scripts import Script


class Started(BaseException):
    """Carries the configuration with which `train` would start its processes."""


class LocalPool(VerifierPool):
    """The pool without its processes."""

    async def _start(self, kinds: Set[str]) -> None:
        self.take_lists = function_forms(self.settings).take_lists
        self._services = {part: [] for part in parts_of(self.settings)}
        self._models = RewardModels(self.settings.reward_model)

    async def ask(self, call: PartCall) -> PartResult:
        if call.part == "reward_model":
            return await self._models(call.items)
        return await awaited_function(self.settings, call.part, call.items)


def configured(call: dict[str, Any]) -> Config:
    def stop(config: Config, *_: object, notes: Sequence[str], **__: object) -> None:
        print(*notes, sep="\n")  # noqa: T201 (as in logs/train.log)
        raise Started(config)

    try:
        with mock.patch.multiple(sys.modules[train.__module__], supervise=stop, _fork_servers=lambda *_: nullcontext()):
            train(**call)
    except Started as started:
        return started.args[0]
    raise AssertionError("the call has started no run")


def prepared(config: Config) -> PromptSet:
    settings, out = Path(config.run.dir) / "config.json", Path(config.run.dir) / "prompts.msgpack"
    settings.write_bytes(msgspec.json.encode(config))
    with mock.patch.object(comparing, "VerifierPool", LocalPool):
        if prepare.main([str(settings), str(out)]):
            raise DataError("the rows are refused")
    print(describe(prompts := load_prompt_set(out)))  # noqa: T201
    return prompts


def run_ours(script: Script, call: dict[str, Any], log: Path, groups: Sequence[Group], warmup: int) -> Facts:
    config = configured(call)
    prompts = prepared(config)
    log.unlink(missing_ok=True)
    learner, sampling, size = config.learner, config.sampling, int(config.allocation.rollouts_per_prompt)
    steps = config.run.steps * learner.mini_batches
    rates = torch.tensor([learner.lr * rate_scale(learner, step, steps) for step in range(steps)]) * 1e6

    def response(number: int) -> list[int]:
        tokens = script.sampled(number)[: sampling.max_tokens]
        return next((tokens[: at + 1] for at, token in enumerate(tokens) if token in prompts.end_tokens), tokens)

    facts = {
        "training rows": len(prompts.train),
        "batch": [size] * config.allocation.prompts_per_step,
        "evaluation interval": config.eval.every_steps * learner.mini_batches,
        "evaluation samples": [config.eval_samples(), config.eval_samples(curve=True)],
        "sampler": [getattr(sampling, key, int(key == "top_p")) for key in ("temperature", "top_p", "top_k", "min_p")],
        "suppressed tokens": None,
        "ends of responses": [[*map(response, group.numbers)] for group in groups],
        "warm-up": rates[:warmup],
        "learning rates": rates[warmup:],
    }
    by_row = {
        ("train" if script.has("no eval_dataset") else one.id.split("-")[0], int(one.id.split("-")[-1])): one
        for one in (*prompts.train, *prompts.heldout)
    }
    asked = [by_row.get((group.split, group.row)) for group in groups]
    facts["prompt tokens"] = [one and np.frombuffer(one.tokens, "<i4").tolist() for one in asked]
    if all(asked):
        decode = response_decoder(load_tokenizer(config.model.source), prompts.end_tokens)
        items = {
            number: VerifyItem(
                answer=prompt.answer, response=decode(tokens), truncated=truncated, kind=prompt.verifier,
                question=prompt.text, columns=prompt.columns, token_ids=tokens, max_steps=config.run.steps,
            )
            for prompt, group in zip(asked, groups, strict=True)
            for number, tokens, truncated in zip(group.numbers, group.completions, group.truncated, strict=True)
        }  # fmt: skip
        if script.has("environment"):
            facts |= _episodes(script, config, groups, items, decode)
        facts["rewards"] = torch.tensor(anyio.run(_rewards, config, prompts, items, groups))
        facts |= received(log, size)
    return facts | _first_batch(script, config, [group for group in groups if group.split == "train"])


def _episodes(
    script: Script, config: Config, groups: Sequence[Group], items: dict[int, VerifyItem], decode: Callable[..., str]
) -> Facts:
    """Play the episodes, and replace `items` by what these hand to the rewards."""
    first: dict[int, list[int]] = {}

    def turn_for(request: Request) -> list[int]:
        first.setdefault(request.id, context := request.prompt_tokens.tolist())
        return script.sampled(request.id, context.count(VOCABULARY[MARK]))

    usual = {"prompt_tokens": np.zeros(1, np.int32), "max_tokens": config.sampling.max_tokens, "temperature": 1.0}
    requests = [
        Request(id=n, judged=msgspec.structs.replace(one, response="", token_ids=()), **usual)
        for n, one in items.items()
    ]
    ended = trio.run(play, config, requests, turn_for)
    items |= {one.id: ended[one.id].item(one.judged, decode) for one in requests}

    def sampled(number: int) -> list[int]:
        spans = ended[number].spans
        return [int(kind not in (CONTEXT, OBSERVED)) for kind, start, stop in spans for _ in range(start, stop)]

    return {
        "prompt tokens": [first.get(group.numbers[0]) for group in groups],
        "ends of responses": [[ended[n].tokens[len(first[n]) :].tolist() for n in group.numbers] for group in groups],
        "sampled tokens": [[sampled(n)[len(first[n]) :] for n in group.numbers] for group in groups],
        "truncated": [[items[n].truncated for n in group.numbers] for group in groups],
    }


async def _rewards(
    config: Config, prompts: PromptSet, judged: dict[int, VerifyItem], groups: Sequence[Group]
) -> list[float]:
    verdicts = []
    async with LocalPool(config.verifier) as pool:
        for group in groups:
            items = [judged[number] for number in group.numbers]
            if prompts.comparing:
                verdicts += await pool.verify_group(items, prompts.comparing, evaluation=group.split != "train")
            else:
                verdicts += await pool.verify(items)
    return [getattr(verdict, "reward", math.nan) for verdict in verdicts]


def _first_batch(script: Script, config: Config, groups: Sequence[Group]) -> Facts:
    model = load_and_shard(config.model.source, config, Ranks())
    trainer = Trainer(config, model)
    move(model)
    batch = [one for group in groups if (one := _train_group(script, config, model, group)).rollouts]
    methods = load_methods(msgspec.structs.replace(config, learner=_unmasked(config)), "all")
    plan = plan_batch([*map(decode_group, batch)], TrainingObjective.of(methods), methods, 0)
    advantages = {row.rollout_id: row.advantage for row in plan.rows}
    facts = {"advantages": torch.tensor([advantages.get(n, 0.0) for group in groups for n in group.numbers])}
    with watched_steps(model, facts), mock.patch.object(trainer, "_mini_batch", wraps=trainer._mini_batch) as dealt:
        trainer.train(0, batch, lambda: None)
    facts["gradient"] *= trainer.trained_steps / max(1, dealt.call_count)  # a gradient of 0 gets no step
    return facts


def _unmasked(config: Config) -> object:
    return msgspec.structs.replace(config.learner, mask_truncated=False)


def _spans(sampled: Sequence[int]) -> Iterator[Span]:
    stop = 0
    for own, run in groupby(sampled):
        start, stop = stop, stop + len([*run])
        yield 0 if own else OBSERVED, start, stop


@torch.no_grad()
def _train_group(script: Script, config: Config, model: torch.nn.Module, group: Group) -> TrainGroup:
    width, rollouts = max(map(len, group.completions)), []
    ids = torch.tensor([group.prompt + tokens + [0] * (width - len(tokens)) for tokens in group.completions])
    logits = model(input_ids=ids).logits[:, -width - 1 : -1] / config.sampling.temperature
    scores = logits.log_softmax(-1).gather(2, ids[:, -width:, None])[..., 0]
    for at, (number, tokens) in enumerate(zip(group.numbers, group.completions, strict=True)):
        logprobs = scores[at, : len(tokens)] + script.has("stale") * staleness(number, len(tokens))
        if not math.isnan(group.rewards[at]):
            rollouts.append(
                TrainRollout(
                    rollout_id=number, reward=group.rewards[at], tokens=np.array(tokens, "<i4").tobytes(), lag=0,
                    logprobs=logprobs.numpy().tobytes(), spans=tuple(_spans(group.sampled[at])),
                    truncated=group.truncated[at], coefficient=0.0,
                )
            )  # fmt: skip
    return TrainGroup(
        group=group.numbers.start, prompt=f"train-{group.row}", prompt_tokens=np.array(group.prompt, "<i4").tobytes(),
        weight=1.0, prior=(1.0, 1.0), rollouts=tuple(rollouts),
    )  # fmt: skip
