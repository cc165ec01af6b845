from __future__ import annotations

import json
import math
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import PreTrainedModel

from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.estimators.losses import Distill, DistillTopK, Responses, TeacherLogprobs, reverse_kl
from gvm_stream.learner.model import load_model
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models.forward import response_logprobs
from gvm_stream.models.logprobs import likeliest_tokens, token_logprobs
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from tests.support import ROOT
from tests.support.packing import pack
from tests.support.samples import sample, teacher_of

ARITHMETIC = ROOT / "examples" / "arithmetic" / "model"


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def distributions(places: int, tokens: int, seed: int) -> tuple[Tensor, Tensor]:
    """Logits of the learner, a leaf, and log-probs of the teacher, float64 [places, tokens]."""
    generator = torch.Generator().manual_seed(seed)
    logits, teacher = torch.randn(2, places, tokens, generator=generator, dtype=torch.float64)
    return logits.requires_grad_(), (2 * teacher).log_softmax(-1)


def lesson(learner: Tensor, teacher: Tensor, sampled: Tensor, top_k: int) -> Responses:
    """One response with a token at every place, sampled by the learner itself."""
    best = teacher.topk(top_k).indices
    chosen = learner.gather(1, sampled[:, None]).T
    taught = TeacherLogprobs(
        sampled=teacher.gather(1, sampled[:, None]).T, teacher=teacher.gather(1, best)[None],
        learner=learner.gather(1, best)[None],
    )  # fmt: skip
    mask = torch.ones_like(chosen, dtype=torch.bool)
    return Responses.of(chosen, chosen.detach(), mask, torch.ones(1, 1), torch.zeros(1, 1), taught)


def whole_kl(learner: Tensor, teacher: Tensor) -> Tensor:
    return (learner.exp() * (learner - teacher)).sum(-1)


@pytest.mark.parametrize(("baseline", "top_k"), [(False, 3), (True, 3), (True, 7)])
def test_the_mean_gradient_over_the_next_token_is_that_of_the_reverse_kl(baseline: bool, top_k: int) -> None:
    logits, teacher = distributions(1, 7, seed=1)
    learner = logits.log_softmax(-1)
    (expected,) = torch.autograd.grad(whole_kl(learner, teacher).sum(), logits)
    mean = torch.zeros_like(expected)
    for token in range(7):
        learner = logits.log_softmax(-1)
        terms = Distill(baseline=baseline).terms(lesson(learner, teacher, torch.tensor([token]), top_k))
        (gradient,) = torch.autograd.grad(terms.sum(), logits)
        mean += learner[0, token].exp().item() * gradient
    torch.testing.assert_close(mean, expected)


def test_the_baseline_lowers_the_variance_of_the_gradient() -> None:
    variances = []
    for baseline in (False, True):
        logits, teacher = distributions(1, 7, seed=2)
        gradients, weights = [], []
        for token in range(7):
            learner = logits.log_softmax(-1)
            terms = Distill(baseline=baseline).terms(lesson(learner, teacher, torch.tensor([token]), 7))
            gradients.append(torch.autograd.grad(terms.sum(), logits)[0][0])
            weights.append(learner[0, token].exp().item())
        stacked, shares = torch.stack(gradients), torch.tensor(weights, dtype=torch.float64)[:, None]
        variances.append(float((shares * (stacked - (shares * stacked).sum(0)) ** 2).sum()))
    assert variances[1] < 0.8 * variances[0]


def test_over_all_tokens_the_truncated_divergence_is_the_whole_one() -> None:
    logits, teacher = distributions(5, 7, seed=3)
    learner = logits.log_softmax(-1)
    for rest in (False, True):
        terms = DistillTopK(rest=rest).terms(lesson(learner, teacher, torch.zeros(5, dtype=torch.int64), 7))
        torch.testing.assert_close(terms[0], whole_kl(learner, teacher), atol=1e-5, rtol=1e-5)


def test_the_truncated_divergences_of_a_worked_example() -> None:
    # The learner gives 1/2, 1/4, 1/4 and the teacher 1/4, 1/4, 1/2; its two likeliest tokens are the last and another.
    learner = torch.tensor([[[1 / 4, 1 / 2]]]).log()
    teacher = torch.tensor([[[1 / 2, 1 / 4]]]).log()
    taught = TeacherLogprobs(torch.zeros(1, 1), teacher, learner)
    # 1/4 log 1/2 + 1/2 log 2, and for the rest 1/4 log 1.
    assert float(reverse_kl(taught, rest=True)) == pytest.approx(math.log(2) / 4, abs=1e-6)
    # Normalised: 1/3 and 2/3 against 2/3 and 1/3.
    assert float(reverse_kl(taught, rest=False)) == pytest.approx(math.log(2) / 3, abs=1e-6)


def test_log_probs_of_several_tokens_at_a_place_have_the_gradients_of_a_softmax() -> None:
    generator = torch.Generator().manual_seed(4)
    hidden = torch.randn(6, 5, generator=generator).requires_grad_()
    weight = torch.randn(9, 5, generator=generator).requires_grad_()
    tokens = torch.cat([torch.randint(9, (6, 1), generator=generator), likeliest_tokens(hidden, weight, 3, 1.5)], 1)
    factors = torch.randn(6, 4, generator=generator)
    found, _ = token_logprobs(hidden, weight, tokens, 1.5)
    exact = (hidden @ weight.T / 1.5).log_softmax(-1).gather(1, tokens)
    torch.testing.assert_close(found, exact)
    assert (exact[:, 1:].diff(dim=1) <= 0).all()
    for one, other in zip(
        torch.autograd.grad((found * factors).sum(), (hidden, weight)),
        torch.autograd.grad((exact * factors).sum(), (hidden, weight)),
        strict=True,
    ):
        torch.testing.assert_close(one, other)


def config(*overrides: str) -> Config:
    return load_config(ROOT / "examples" / "arithmetic.toml", list(overrides))


def teacher_in(folder: Path) -> Path:
    """The arithmetic model with other weights."""
    shutil.copytree(ARITHMETIC, folder)
    weights = load_file(folder / "model.safetensors")
    generator = torch.Generator().manual_seed(5)
    changed = {name: w + 0.1 * w.std() * torch.randn(w.shape, generator=generator) for name, w in weights.items()}
    save_file(changed, folder / "model.safetensors", {"format": "pt"})
    return folder


@torch.no_grad()
def unrewarded(model: PreTrainedModel, count: int, step: int) -> list[TrainGroup]:
    """Groups of one response each, sampled by the model, without a reward. The prompts are always the same."""
    ids = torch.randint(20, (count, 8), generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(step)
    for _ in range(8):
        ids = torch.cat([ids, model(ids).logits[:, -1].softmax(-1).multinomial(1, generator=generator)], 1)
    logprobs = model(ids).logits[:, 7:-1].log_softmax(-1).gather(2, ids[:, 8:, None])[..., 0]
    groups = []
    for number, (row, chances) in enumerate(zip(ids.numpy().astype("<i4"), logprobs.numpy(), strict=True)):
        only = TrainRollout(
            rollout_id=number,
            reward=0.0,
            tokens=row[8:].tobytes(),
            logprobs=chances.tobytes(),
            spans=((0, 0, 8),),
            truncated=False,
            lag=0,
            coefficient=0.0,
        )
        prompt = row[:8].tobytes()
        groups.append(
            TrainGroup(
                group=number, prompt=str(number), prompt_tokens=prompt, weight=1.0, prior=(1.0, 1.0), rollouts=(only,)
            )
        )
    return groups


@pytest.mark.essential
@pytest.mark.parametrize("loss", ["distill", "distill_top_k"])
def test_the_learner_comes_closer_to_its_teacher_although_nothing_was_rewarded(loss: str, tmp_path: Path) -> None:
    given = config(
        f"--learner.loss={loss}", f"--learner.teacher={teacher_in(tmp_path / 'teacher')}", "--learner.lr=1e-4",
        "--learner.mini_batches=1",
    )  # fmt: skip
    model = load_model(str(ARITHMETIC), "float32", "cpu")
    trainer = Trainer(given, model)
    results = [trainer.train(step, unrewarded(model, 24, step), lambda: None) for step in range(16)]
    assert all(result.trained for result in results)
    assert len(results[0].fates["trained"]) == 24
    divergences = [result.stats.kl for result in results]
    assert sum(divergences[-3:]) < 0.7 * sum(divergences[:3])


def test_a_teacher_scores_as_a_plain_forward_pass_does(tmp_path: Path) -> None:
    folder = teacher_in(tmp_path / "teacher")
    given = config("--learner.loss=distill", f"--learner.teacher={folder}", "--sampling.temperature=0.7")
    teacher = teacher_of(given)
    rows = [
        sample(range(9), 3),
        sample(range(5), 2, 1),
    ]
    (batch,) = pack(rows, 1000)
    (scores,) = teacher.scores([batch])
    model = load_model(str(folder), "float32", "cpu")
    expected = response_logprobs(model, batch, 0.7).detach()[batch.mask]
    torch.testing.assert_close(scores.sampled, expected)
    with torch.no_grad():
        exact = (model(torch.arange(9)[None]).logits[0, 2:8] / 0.7).log_softmax(-1).topk(16)
    assert torch.equal(scores.tokens[:6], exact.indices)
    torch.testing.assert_close(scores.logprobs[:6], exact.values)


def test_a_teacher_with_other_tokens_is_refused(tmp_path: Path) -> None:
    folder = teacher_in(tmp_path / "teacher")
    file = folder / "tokenizer.json"
    content = json.loads(file.read_text())
    vocabulary = content["model"]["vocab"]
    vocabulary["1"], vocabulary["2"] = vocabulary["2"], vocabulary["1"]
    file.write_text(json.dumps(content))
    with pytest.raises(
        ModelError, match=r"has other tokens than model.path = .*: '1' is \d+ for the model and \d+ for"
    ):
        teacher_of(config("--learner.loss=distill", f"--learner.teacher={folder}"))


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["--learner.loss=distill"], 'learner.loss = "distill" needs learner.teacher'),
        ([f"--learner.teacher={ARITHMETIC}"], 'has no effect with learner.loss = "ppo_clip"'),
        (
            ["--learner.loss=distill", "--learner.teacher=http://127.0.0.1:1", "--sampling.temperature=0.5"],
            r"sampling.temperature = 0.5 must be 1 if learner.teacher is a server",
        ),
    ],
)
def test_a_teacher_and_a_loss_that_conflict_are_refused(overrides: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        config(*overrides)
