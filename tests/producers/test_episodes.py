"""Rollouts in a real environment, with the real engine: what becomes of each, and which tokens are trained on."""

from __future__ import annotations

import pytest
import torch
from transformers.utils import ModelOutput

from gvm_stream.config import Config
from gvm_stream.errors import DataError
from gvm_stream.models.forward import response_logprobs
from gvm_stream.producers.engines.base import Completion
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED
from gvm_stream.stream.weights.causal_lm import load_causal_lm
from gvm_stream.verify.verdict import VerdictScored, VerdictUnscorable
from tests.support.episodes import configured, ended, environments, request
from tests.support.packing import pack
from tests.support.tool_model import save_tool_model
from tests.support.train_groups import RLOO, planned

pytestmark = [pytest.mark.stream, pytest.mark.timeout(400)]


def kinds(completion: Completion) -> list[int]:
    return [version for version, _, _ in completion.spans]


async def test_every_rollout_ends_as_its_environment_lets_it(monkeypatch: pytest.MonkeyPatch) -> None:
    config = configured(
        "--environment.timeout_s=120",
        "--environment.turn_cost=7",
        "--verifier.success=turns",
        "--verifier.success_threshold=2",
    )
    async with environments(config) as episodes:
        ways = ("one turn", "two turns", "new context", "too long", "raises", "drops", "bad format")
        episodes.submit([request(number, way) for number, way in enumerate(ways)])
        done = {ways[number]: completion for number, completion in (await ended(episodes, len(ways))).items()}

        assert done["one turn"].verdict == VerdictScored(
            0.75, rule="answered 0.5, turns 0.25", success=False, parts={"answered": 1, "turns": 1}
        )
        assert kinds(done["one turn"]) == [CONTEXT, 0]
        assert done["two turns"].verdict == VerdictScored(
            1.0, rule="answered 0.5, turns 0.5", parts={"answered": 1, "turns": 2}
        )
        assert kinds(done["two turns"]) == [CONTEXT, 0, OBSERVED, 0]
        assert done["two turns"].extra_cost == 14
        assert kinds(done["new context"]) == [CONTEXT, 0, CONTEXT, 0]
        too_long = done["too long"]
        assert isinstance(too_long.verdict, VerdictScored)
        assert too_long.finish == "length"
        assert too_long.tokens.size <= config.data.max_prompt_tokens + config.sampling.max_tokens
        assert isinstance(done["raises"].verdict, VerdictUnscorable)
        assert "the tool is broken" in done["raises"].verdict.reason
        assert isinstance(done["drops"].verdict, VerdictUnscorable)
        assert "dropped the rollout: the judge is unsure" in done["drops"].verdict.reason
        assert isinstance(done["bad format"].verdict, VerdictScored)
        assert done["bad format"].stand_in
        assert_only_sampled_tokens_are_trained_on(config, [done["two turns"], done["new context"]])

        with monkeypatch.context() as patched:
            patched.setattr(episodes, "_max_prompt_tokens", 2)
            episodes.submit([request(9, "one turn")])
            unseen = (await ended(episodes, 1))[9].verdict
            assert isinstance(unseen, VerdictUnscorable)
            assert "data.max_prompt_tokens = 2" in unseen.reason

        episodes.submit([request(11, "exits")])
        lost = (await ended(episodes, 1))[11]
        assert (lost.finish, lost.error) == ("error", "the environment's process has ended")
        episodes.submit([request(12, "one turn"), request(13, "waits")])
        assert (await ended(episodes, 1))[12].verdict == done["one turn"].verdict
        episodes.abort([13])
        assert (await ended(episodes, 1))[13].finish == "abort"
        assert episodes.progress == {}


async def test_a_rollout_that_waits_or_blocks_its_process_times_out_and_holds_up_no_later_one(monkeypatch) -> None:
    async with environments(configured("--environment.timeout_s=2")) as episodes:
        for number, way in enumerate(("waits", "blocks")):
            episodes.submit([request(number, way)])
            found = (await ended(episodes, 1))[number]
            assert found.verdict == VerdictUnscorable("environment: no reply within 2 s", "timeout", raised=True)
        monkeypatch.setattr(episodes, "_timeout_s", 300.0)
        episodes.submit([request(2, "one turn")])
        assert isinstance((await ended(episodes, 1))[2].verdict, VerdictScored)


def assert_only_sampled_tokens_are_trained_on(config: Config, completions: list[Completion]) -> None:
    """The learner's log-probs are those of sampling, and the other tokens have no influence on the gradient."""
    rollouts = tuple(
        TrainRollout(
            rollout_id=work,
            reward=float(work),
            tokens=completion.tokens.astype("<i4").tobytes(),
            logprobs=completion.logprobs.astype("<f4").tobytes(),
            spans=completion.spans,
            truncated=False,
            lag=0,
            coefficient=1.0,
        )
        for work, completion in enumerate(completions)
    )
    group = TrainGroup(
        group=0, prompt="train-1", prompt_tokens=bytes(4), weight=1.0, prior=(1.0, 1.0), rollouts=rollouts
    )
    plan = planned([group], RLOO, 1)
    assert [row.rollout_id for row in plan.rows] == [0, 1, 1]
    model = load_causal_lm(config.model.path, dtype=torch.float32, device=torch.device("cpu"), max_length=300)
    model.requires_grad_()
    (batch,) = pack(plan.rows, 10**6)
    found = response_logprobs(model, batch, 1.0)
    torch.testing.assert_close(found[batch.mask], batch.logprobs[batch.mask], atol=1e-4, rtol=0)
    assert int(batch.mask.sum()) == sum(completion.sampled.size for completion in completions)

    # Nothing flows back through the predictions of other tokens.
    states: list[torch.Tensor] = []

    def keep(_: torch.nn.Module, __: object, output: ModelOutput) -> None:
        output["last_hidden_state"].retain_grad()
        states.append(output["last_hidden_state"])

    with model.base_model.register_forward_hook(keep):
        response_logprobs(model, batch, 1.0)[batch.mask].sum().backward()
    predicts = torch.zeros_like(batch.token_ids, dtype=torch.bool)
    row, _, position = batch.index
    predicts[row, position - 1] = True
    gradient = states[0].grad
    assert gradient is not None
    assert gradient[~predicts].abs().max() == 0
    assert (gradient[predicts].abs().sum(-1) > 0).all()


async def test_an_environment_that_cannot_be_loaded_says_why() -> None:
    config = configured("--environment.id=no_such_thing")
    with pytest.raises(ExceptionGroup) as caught:
        async with environments(config):
            pass
    leaf: BaseException = caught.value
    while isinstance(leaf, BaseExceptionGroup):
        leaf = leaf.exceptions[0]
    assert isinstance(leaf, DataError)
    assert "environment.id = 'no_such_thing' cannot be loaded" in str(leaf)
    assert "no_such_thing" in str(leaf)


async def test_what_a_template_drops_from_the_prompt_still_counts_as_sampled() -> None:
    template = "--data.chat_template=<|user|>{{ messages[-1].content }}<|assistant|>"
    async with environments(configured(template, "--sampling.max_tokens=12")) as episodes:
        episodes.submit([request(0, "two turns", max_tokens=12)])
        done = (await ended(episodes, 1))[0]
    assert (done.sampled.size, done.finish) == (12, "length")


async def test_a_harness_gets_its_limits_and_is_truncated_when_its_client_raises_for_lack_of_tokens(caplog) -> None:
    async with environments(configured("--environment.options.agent.harness.id=own_client")) as episodes:
        episodes.submit([request(0, "one turn"), request(1, "one turn", max_tokens=2)])
        done = await ended(episodes, 2)
    assert (done[0].finish, done[0].verdict.parts["turns"]) == ("stop", 2)
    assert (done[1].finish, done[1].verdict.reward) == ("length", 0)
    assert caplog.text.count("the field seed") == 1


async def test_the_model_calls_the_tool_of_a_task_and_sees_its_result(tmp_path) -> None:
    config = configured("--environment.id=tool_tasks", f"--model.path={save_tool_model(tmp_path)}")
    async with environments(config) as episodes:
        episodes.submit([request(0, "one turn")])
        done = (await ended(episodes, 1))[0]
    assert done.verdict.reward == 1
    assert kinds(done) == [CONTEXT, 0, OBSERVED, 0]
