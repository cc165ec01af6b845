"""Extra answers beside the rollouts: what advantages make of their rewards, and how a producer comes by them."""

from __future__ import annotations

import itertools
import math
import statistics
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from transformers import AutoTokenizer

from gvm_stream.allocator.types import Cancelled, Failed, Scored
from gvm_stream.config import Config, DataSection, EnvironmentSection, LearnerSection, ModelSection, VerifierSection
from gvm_stream.config.file import load_config
from gvm_stream.config.verifier import OverlongSection
from gvm_stream.errors import ConfigError
from gvm_stream.estimators.advantages import ADVANTAGES, Group
from gvm_stream.estimators.losses import PolicyGradient
from gvm_stream.estimators.with_answers import Brpo, Remax
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.methods import load_methods
from gvm_stream.methods.extra_answers import ExtraAnswersMethod
from gvm_stream.producers.engines.base import Request
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.messages import ToAllocator
from gvm_stream.stream.protocol.payload import pack as payload_of
from gvm_stream.stream.protocol.payload import unpack
from gvm_stream.stream.protocol.rollout_check import open_rollouts
from gvm_stream.stream.protocol.shared_config import shared_config_of
from tests.support import ROOT, train_groups
from tests.support.doubles import ENDLESS
from tests.support.packing import pack
from tests.support.plain import plain_settings
from tests.support.sessions import FOR_EVER, Stage, order, staged
from tests.support.train_groups import planned

NAN = math.nan


def group(rewards: list[float], lengths: list[int], answers: list[list[float]], max_tokens: int = 8) -> Group:
    n = len(rewards)
    return Group(
        rewards=np.array(rewards, float),
        lengths=np.array(lengths, float),
        coefficients=np.zeros(n),
        size=n,
        prior=(1.0, 1.0),
        answers=np.array(answers, float).reshape(n, -1),
        max_tokens=max_tokens,
    )


# --- advantages ---


def test_the_greedy_answer_is_the_baseline_and_without_its_verdict_there_is_no_advantage() -> None:
    found = Remax().of_group(group([1.0, 0.0, 0.25, 1.0], [3, 1, 2, 2], [[0.25], [0.25], [0.25], [NAN]]))
    assert found.tolist() == [0.75, -0.25, 0.0, 0.0]
    assert Remax().of_group(group([1.0], [3], [[0.0]])).tolist() == [1.0]


def published(rewards: list[list[float]], weights: list[float], j: int, s: int) -> float:
    """`compute_cot_advantage` of the released code, with the mean over the others instead of all."""
    size = len(weights)

    def rest(r: list[float]) -> float:
        return sum(p * x for p, x in zip(weights[s:], r[s:], strict=True))

    others = [rest(r) for i, r in enumerate(rewards) if i != j]
    average = statistics.fmean(others) if others else 0.0
    last = 0.0
    if s:
        last = sum(2**k * rewards[j][k] for k in range(s)) / sum(2**k for k in range(s)) * sum(weights[s:])
    return rest(rewards[j]) - (s * last + (size - s) * average) / size


@pytest.mark.parametrize(("prior", "weights"), [("linear", [2, 5, 8]), ("uniform", [1, 1, 1]), ("base", [0, 0, 1])])
@given(data=st.data())
def test_advantages_by_budget_equal_the_released_code(prior: str, weights: list[int], data: st.DataObject) -> None:
    reward, samples = st.sampled_from([0.0, 0.5, 1.0]), 2
    n = data.draw(st.integers(1, 4))
    own = data.draw(st.lists(reward, min_size=n, max_size=n))
    lengths = data.draw(st.lists(st.integers(1, 8), min_size=n, max_size=n))
    answers = data.draw(st.lists(st.lists(reward, min_size=4, max_size=4), min_size=n, max_size=n))
    brpo = ADVANTAGES.make("brpo", {"budgets": [2, 5], "prior": prior, "samples": samples})
    found = brpo.of_group(group(own, lengths, answers))
    assert found.shape == (n, max(lengths))
    at = [
        [statistics.fmean(a[:2]) if length > 2 else r, statistics.fmean(a[2:]) if length > 5 else r, r]
        for r, length, a in zip(own, lengths, answers, strict=True)
    ]
    shares = [weight / sum(weights) for weight in weights]
    for j, length in enumerate(lengths):
        expected = [published(at, shares, j, 0 if t < 2 else 1 if t < 5 else 2) for t in range(length)]
        np.testing.assert_allclose(found[j, :length], expected, rtol=1e-9, atol=1e-9)


def test_an_answer_without_a_verdict_takes_only_its_own_rollout_out() -> None:
    brpo = Brpo(budgets=(2,), samples=1, prior="uniform")
    found = brpo.of_group(group([1.0, 0.0, 1.0], [4, 4, 4], [[1.0], [0.0], [NAN]]))
    assert found[2].tolist() == [0.0] * 4
    pair = brpo.of_group(group([1.0, 0.0], [4, 4], [[1.0], [0.0]]))
    assert found[:2].tolist() == pair.tolist() == [[1.0, 1.0, 0.25, 0.25], [-1.0, -1.0, -0.25, -0.25]]


def test_equal_rewards_at_all_budgets_give_no_signal() -> None:
    thirds = group([1 / 3] * 3, [8] * 3, [[1 / 3] * 12] * 3)
    assert not Brpo().of_group(thirds).any()


@pytest.mark.parametrize("prior", ["linear", "uniform", "base"])
def test_the_gradient_of_the_budgets_is_unbiased(prior: Any) -> None:
    """All pairs of responses of two tokens, 0 or 1, of a policy with a logit for each context."""
    logits = np.array([0.3, -0.5, 1.1])  # of a first 1, and of a second 1 after 0 and after 1
    one = 1 / (1 + np.exp(-logits))
    early, late = [0.2, 0.9], {(0, 0): 0.0, (0, 1): 1.0, (1, 0): 0.7, (1, 1): 0.1}
    brpo = Brpo(budgets=(1,), samples=1, prior=prior)
    weights = {"linear": (1 / 3, 2 / 3), "uniform": (0.5, 0.5), "base": (0.0, 1.0)}[prior]

    def chance(y: tuple[int, int]) -> float:
        return float(np.prod([one[k] if token else 1 - one[k] for k, token in ((0, y[0]), (1 + y[0], y[1]))]))

    def scores(y: tuple[int, int]) -> np.ndarray:
        """Gradients [2, 3] of the log-probs of both tokens."""
        found = np.zeros((2, 3))
        found[0, 0], found[1, 1 + y[0]] = y[0] - one[0], y[1] - one[1 + y[0]]
        return found

    expected = sum(chance(y) * (weights[0] * early[y[0]] + weights[1] * late[y]) * scores(y).sum(0) for y in late)
    estimate = np.zeros(3)
    for pair in itertools.product(late, repeat=2):
        found = brpo.of_group(group([late[y] for y in pair], [2, 2], [[early[y[0]]] for y in pair], max_tokens=2))
        weight = chance(pair[0]) * chance(pair[1]) / 2
        estimate += weight * sum(a @ scores(y) for a, y in zip(found, pair, strict=True))
    np.testing.assert_allclose(estimate, expected, atol=1e-12)


def test_tokens_get_their_own_advantages_in_a_batch() -> None:
    brpo = Brpo(budgets=(2,), samples=1, prior="uniform")
    objective = TrainingObjective(brpo, PolicyGradient(), "seq_sum", delta_l_power=1.0, max_tokens=8)
    long = replace(train_groups.rollout(1, 1.0, length=4), answers=(0.0,))
    plan = planned([train_groups.group(1, long, train_groups.rollout(2, 0.0, length=1))], objective, 1)
    (batch,) = pack(plan.rows, 1000)
    assert [one.rollout_id for one in batch.samples] == [1, 2]
    # Returns of the first: 0.5 and 0.5; of the second: 0 and 0.
    assert batch.advantages.tolist() == [[0.5, 0.5, 0.5, 0.5], [-0.5, 0.0, 0.0, 0.0]]
    # A batch from before the advantage was chosen has no extra answers.
    old = planned([train_groups.group(1, train_groups.rollout(1, 1.0))], _with(Remax()), 1)
    assert (old.rows, old.zero_signal_groups) == ((), 1)


def _with(advantage: Remax) -> TrainingObjective:
    return TrainingObjective(advantage, PolicyGradient(), "seq_sum", delta_l_power=1.0, max_tokens=8)


# --- configuration ---


class Own(Remax, frozen=True):
    pass


@pytest.mark.parametrize(
    ("sections", "words"),
    [
        ({"learner": {"advantage_options": {"budgets": [300, 200]}}}, r"budgets = \[300, 200\] must ascend and stay"),
        ({"learner": {"advantage_options": {"budgets": [512]}}}, "below sampling.max_tokens = 512, which is the last"),
        ({"environment": EnvironmentSection(id="e"), "data": DataSection()}, r'environment \(environment.id = "e"\)'),
        ({"learner": {"loss": "gvpo"}}, '"brpo" gives each token an advantage of its own'),
        ({"learner": {"demonstrations": "hapo"}}, '"brpo" needs extra answers, which solutions do not have'),
    ],
)
def test_what_does_not_go_with_extra_answers_is_refused(sections: dict[str, Any], words: str) -> None:
    learner = plain_settings(LearnerSection, **{"advantage": "brpo", **sections.pop("learner", {})})
    with pytest.raises(ValueError, match=words):
        plain_settings(
            Config, **{"model": ModelSection(path="m"), "data": DataSection(train="t"), "learner": learner, **sections}
        )


def test_a_class_of_the_user_has_extra_answers_where_it_is_imported() -> None:
    def requests(advantage: str, user_code: str) -> int:
        config = plain_settings(
            Config,
            model=ModelSection(path="m"),
            data=DataSection(train="t"),
            learner=plain_settings(LearnerSection, advantage=advantage),
        )
        return load_methods(config, user_code).num_extra_requests

    assert [requests(f"{__name__}:Own", user_code) for user_code in ("none", "shared", "all")] == [0, 1, 1]
    assert requests("on_the_learner_only:Own", "shared") == 0


def test_all_processes_must_know_an_advantage_with_extra_answers() -> None:
    def agreed(advantage: str) -> str | None:
        learner = plain_settings(LearnerSection, advantage=advantage)
        config = plain_settings(Config, model=ModelSection(path="m"), data=DataSection(train="t"), learner=learner)
        return shared_config_of(config).get("learner.advantage")

    assert [agreed("remax"), agreed("grpo")] == ["remax", None]


def test_the_cost_of_a_rollout_includes_its_extra_answers() -> None:
    def max_cost(**learner: Any) -> int | None:
        section = plain_settings(LearnerSection, **learner)
        return load_methods(
            plain_settings(Config, model=ModelSection(path="m"), data=DataSection(train="t"), learner=section), "none"
        ).max_cost

    assert max_cost() == 512
    assert max_cost(advantage="remax") == 1024
    assert max_cost(advantage="brpo", advantage_options={"samples": 2, "answer_tokens": 10}) == 512 + 3 * 2 * 10


# --- producer ---

REMAX = plain_settings(LearnerSection, advantage="remax")
BRPO = plain_settings(
    LearnerSection, advantage="brpo", advantage_options={"budgets": [1, 3], "samples": 1, "answer_tokens": 2}
)


def answers_of(rollout: m.Rollout) -> tuple[float | None, ...]:
    return unpack(rollout.payload).answers


async def told(stage: Stage) -> ToAllocator:
    """The next message that is not about how much work the producer takes."""
    while isinstance(message := await stage.allocator.receive(), m.Ask) and message.slots:
        pass
    return message


async def rollouts(stage: Stage, count: int) -> list[m.Rollout]:
    """The next rollouts, in the order of their work."""
    found: list[m.Rollout] = []
    while len(found) < count:
        message = await told(stage)
        assert isinstance(message, m.RolloutReport)
        stage.allocator.say(m.Received(seq=message.seq))
        found += message.rollouts
    return sorted(found, key=lambda rollout: rollout.rollout_id)


async def check_goodbye(stage: Stage, found: list[m.Rollout]) -> None:
    """Every token of the engine must have been reported."""
    message = await told(stage)
    assert isinstance(message, m.Goodbye)
    assert message.generated_tokens == sum(rollout.outcome.tokens + rollout.extra_tokens for rollout in found)


async def test_rollouts_of_a_prompt_share_a_greedy_answer_until_new_weights(tmp_path: Path) -> None:
    async with staged(tmp_path, learner=REMAX) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, "42", "42"), order(2, "42", "42"), order(-3, "42", "42"))))
        found = await rollouts(stage, 3)
        stage.allocator.say(m.Work(orders=(order(4, "42", "42"), order(5, "777", "42"))))
        found += await rollouts(stage, 2)
        stage.allocator.say(m.NewWeights(weights=stage.weights(1)))
        assert await told(stage) == m.Loaded(version=1)
        stage.allocator.say(m.Work(orders=(order(6, "42", "42"),)))
        found += await rollouts(stage, 1)
        stage.allocator.say(m.Stop(reason="s", final=True))
        await check_goodbye(stage, found)
    by_work = {rollout.rollout_id: rollout for rollout in found}
    assert {work: answers_of(rollout) for work, rollout in by_work.items()} == {
        **dict.fromkeys((1, 2, 4, 6), (1.0,)),
        -3: (),
        5: (0.0,),
    }
    assert by_work[1].extra_tokens + by_work[2].extra_tokens == 2
    assert [by_work[work].extra_tokens for work in (-3, 4, 5, 6)] == [0, 0, 3, 2]
    costs = [r.outcome.extra_cost for r in found if isinstance(r.outcome, Scored)]
    assert costs == [rollout.extra_tokens for rollout in found]


def test_the_text_that_forces_an_answer_is_the_marker_and_leaves_room_for_one() -> None:
    def forcing(*options: str) -> str:
        given = ["learner.advantage=brpo", "allocation.coefficient=reinforce", *options]
        config = load_config(ROOT / "examples" / "arithmetic.toml", given)
        method = load_methods(config, "shared").requests
        method.setup_producer()
        return str(AutoTokenizer.from_pretrained(config.model.path).decode(method.forcing_ids.tolist()))

    assert forcing() == "\n####"
    assert forcing('learner.advantage_options={text="=", budgets=[78]}') == "="
    with pytest.raises(ConfigError, match=r"after 78 tokens .*max_tokens = 80 leaves no room for an answer"):
        forcing("learner.advantage_options={budgets=[78]}")


async def test_answers_are_forced_after_a_part_of_the_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The scripted engine repeats its prompt, and the verifier takes the response for the reward."""
    monkeypatch.setattr(ExtraAnswersMethod, "setup_producer", lambda self: None)
    monkeypatch.setattr(ExtraAnswersMethod, "forcing_ids", np.array([ord(".")], np.int32), raising=False)
    verifier = VerifierSection(
        kind="python", function="tests.support.verifier_faults:misbehave", overlong=OverlongSection(mode="score")
    )
    async with staged(tmp_path, learner=BRPO, verifier=verifier) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        prompts = ("421", "4215", "4", "4.21")
        stage.allocator.say(m.Work(orders=tuple(order(work, prompt, "any") for work, prompt in enumerate(prompts, 1))))
        found = await rollouts(stage, 4)
        stage.allocator.say(m.Stop(reason="s", final=True))
        await check_goodbye(stage, found)
    assert [answers_of(rollout) for rollout in found] == [(4.42,), (4.42, 421.42), (), (None, None)]
    assert [rollout.extra_tokens for rollout in found] == [2, 4, 0, 4]
    assert sum("an extra answer got no verdict" in message for message in caplog.messages) == 1


@pytest.mark.parametrize("end", ["stop", "leave", "cancel", "quarantine"])
async def test_rollouts_that_wait_for_a_greedy_answer_end_once_with_all_tokens(tmp_path: Path, end: str) -> None:
    async with staged(tmp_path, learner=REMAX, max_tokens=FOR_EVER, heartbeat_s=0.05) as stage:
        submit = stage.engine.submit

        def endless(request: Request) -> None:
            prompt = np.array([ENDLESS], np.int32) if request.temperature == 0 else request.prompt_tokens
            submit(replace(request, prompt_tokens=prompt))

        stage.engine.submit = endless  # type: ignore[method-assign]
        await stage.join(stage.weights(0, canary=-1.0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, "42"), order(2, "42"), order(3, ENDLESS))))
        progress: dict[int, int] = {}
        while min(progress.get(work, 0) for work in (1, 2)) < 20:  # the response alone has two tokens
            message = await stage.allocator.receive_any()
            progress = message.running if isinstance(message, m.Heartbeat) else progress
        if end == "stop":
            stage.allocator.say(m.Stop(reason="s", final=False))
        elif end == "leave":
            stage.leave.set()
            assert await told(stage) == m.Ask(slots=0, version=0)
        elif end == "cancel":
            stage.allocator.say(m.Cancel(works=(1, 2, 3), reason="r"))
        else:
            stage.engine.scores = {1: -2.0}
            stage.allocator.say(m.NewWeights(weights=stage.weights(1, canary=-1.0)))
            assert await told(stage) == m.Ask(slots=0, version=1)
        found = await rollouts(stage, 3)
        kind = Cancelled if end in ("stop", "cancel") else Failed
        assert {type(rollout.outcome) for rollout in found} == {kind}
        assert [rollout.outcome.tokens for rollout in found if rollout.rollout_id < 3] == [2, 2]
        if end in ("cancel", "quarantine"):
            stage.allocator.say(m.Stop(reason="s", final=True))
        await check_goodbye(stage, found)


def test_a_reward_that_is_no_number_is_refused() -> None:
    sent = train_groups.rollout(1, 1.0)
    payload = payload_of(sent.tokens, sent.logprobs, sent.spans, truncated=False, answers=(None, math.inf))
    outcome = Scored(reward=1.0, tokens=2, seconds=0.0, oldest_version=0)
    ((_, problem),) = open_rollouts([m.Rollout(rollout_id=1, attempt=0, outcome=outcome, payload=payload)])
    assert problem == "rewards [None, inf] of its extra answers, expected finite numbers"
