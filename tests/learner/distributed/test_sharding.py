"""The learner on two ranks (gloo, CPU) against one: the same steps, checkpoints, ends. Run by torchrun, this file is a
rank."""

from __future__ import annotations

import os
import signal
import sys
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import pytest
import torch
import trio
from safetensors.torch import save
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from gvm_stream.config import LearnerSection, ModelSection, StreamSection
from gvm_stream.errors import TrainingError
from gvm_stream.learner.checkpoints.save_and_load import Saver, complete_checkpoints, read_trainer_state
from gvm_stream.learner.distributed.ranks import Ranks, join_ranks
from gvm_stream.learner.distributed.sharding import _Collective, gather_weights, shard, weights_of
from gvm_stream.learner.model import load_model
from gvm_stream.learner.precision.rounded_weights import RoundedWeights
from gvm_stream.learner.publishing.publisher import KEEP, Publisher, canary_of
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models.loading import skeleton
from gvm_stream.stream.protocol.messages import Canary, TrainGroup
from gvm_stream.stream.weights.causal_lm import checkpoint_names
from tests.support import forks
from tests.support.families import save_family
from tests.support.gate import Gate
from tests.support.interpreter import interpret_triton
from tests.support.kl_reference import ESTIMATORS, steps_with_reference
from tests.support.measured_variance import exact_pairs, measured_pairs
from tests.support.plain import plain_settings
from tests.support.routers import router
from tests.support.scripted_feed import ScriptedFeed
from tests.support.stream_processes import (
    CONFIG,
    ROOT,
    TIMEOUT_S,
    assert_account_sums,
    descendants,
    free_address,
    gone_within,
    kill,
    ranks_of,
    report,
    started,
    steady,
)
from tests.support.tiny_models import tiny_model
from tests.support.training import group, make_config, rollout
from tests.support.training import make_model as reference_model
from tests.support.trees import assert_same, weight_change

pytestmark = [
    pytest.mark.stream,
    pytest.mark.timeout(2 * TIMEOUT_S),
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized"),
]

STEPS, SAVED = 5, 3
FAMILIES = {"pg": "qwen2", "gvpo": "llama", "muon": "llama", "poise": "llama", "rspo": "experts"}
"""Tied and not; `gvpo` compares rollouts that are on different ranks, `muon` needs matrices that are whole, `poise` has
a critic that learns the same on every rank, and `rspo` looks at the routers of a mixture of experts."""
CLOSE = {"pg": 1e-5, "gvpo": 1e-5, "muon": 3e-4, "poise": 1e-4, "rspo": 1e-5}
"""Weights differ by rounding; torch's Muon computes in bfloat16, in which a step of 3e-3 is rounded by 1e-5. A critic
that has seen a few rollouts makes rounding larger."""
ONE_IMAGE = {
    "frozen": {"images": [3], "methods": ["gvm_stream.methods.pgpo:Pgpo"]},
    "trained": {"images": [3], "train_vision_encoder": True, "gradient_checkpointing": True},
}
MEASURED = (("float32", 0), ("bfloat16", 2))
"""Types and LoRA ranks with which the variance is measured."""
TOKENIZER = str(ROOT / "examples" / "arithmetic" / "model")


def make_model(family: str) -> PreTrainedModel:
    model = tiny_model(family, seed=0)
    model.train(False)
    return model


@cache
def make_groups(step: int, off_by: float = 0.0) -> list[TrainGroup]:
    """Ragged: responses of 1 to 40 tokens, groups of 1 to 5; in step 3 one group, with one row on a rank and two short
    ones on the other. `off_by` spoils the log-probs of group 4."""
    random = np.random.default_rng(step)
    scorer: Any = make_model("qwen2")
    groups = []
    for number in range(1 if step == 3 else 6):
        spoiled = number == 4
        lengths = [40, 1, 1] if step == 3 else random.integers(1, 41, random.integers(1 + spoiled, 6))
        rollouts = [
            rollout(
                scorer, 10 * number + j, random.integers(4, 60, length).tolist(), float(j == 0), off_by=off_by * spoiled
            )
            for j, length in enumerate(lengths)
        ]
        groups.append(group(number, *rollouts))
    return groups


def make_trainer(loss: str, model: PreTrainedModel, ranks: Ranks) -> Trainer:
    learner = plain_settings(
        LearnerSection,
        lr=1e-3,
        loss=loss,
        micro_batch_tokens=128,
        weight_decay=0.1,
        warmup_steps=4,
        max_logprob_mismatch=20.0,
    )
    if loss in ("pg", "muon"):
        learner = msgspec.structs.replace(learner, reduce_gradients="step")
    if loss == "muon":
        learner = msgspec.structs.replace(learner, loss="pg", optimizer="muon", muon_lr=3e-3, average=0.5)
    if loss == "poise":
        learner = msgspec.structs.replace(learner, loss="pg", advantage="poise")
    if loss == "rspo":
        learner = msgspec.structs.replace(learner, aggregate="seq_mean", mini_batches=2)
    return Trainer(make_config(learner), model, ranks)


def run_steps(loss: str, ranks: Ranks, folder: Path) -> dict[str, Any]:
    """Weights after STEPS steps and a spoiled batch, and what was said of each; a checkpoint of step SAVED is left."""
    model = make_model(FAMILIES[loss])
    for parameter in model.parameters():  # the type of most checkpoints; the learner's weights are float32
        parameter.data = parameter.bfloat16()
    model = shard(model, ranks, "cpu", "float32") if ranks.size > 1 else model.float()
    trainer = make_trainer(loss, model, ranks)
    canaries = [canary_of(model, weights_of(model, "float32"))]
    saver = Saver(folder / loss, model, TOKENIZER, 2, ranks, complete=(), announce=lambda steps: None)
    results = []
    for step in range(STEPS):
        results.append(trainer.train(step, make_groups(step), lambda: None))
        if step + 1 == SAVED:
            with trainer.averaged():
                saver.save(SAVED, SAVED, trainer.state_dict())
    results.append(trainer.train(STEPS, make_groups(STEPS, off_by=1e3), lambda: None))
    saver.wait()
    low = shard(make_model(FAMILIES[loss]), ranks, "cpu", "bfloat16")
    canaries += [canary_of(model, weights_of(model, "float32")), canary_of(low, weights_of(low, "bfloat16"))]
    return {
        "weights": gather_weights(weights_of(model), ranks),
        "canaries": [logprobs_of(c) for c in canaries],
        "figures": [(r.stats.loss, r.stats.grad_norm, r.stats.mismatch) for r in results],
        "reasons": [r.reason for r in results],
    }


def first_update_kl(ranks: Ranks, dtype: str) -> float:
    """The weights are bfloat16 values, whose last bit is far larger than the update."""
    model = shard(make_model("qwen2").bfloat16().float(), ranks, "cpu", dtype)
    learner = plain_settings(LearnerSection, lr=2e-6, mini_batches=2, micro_batch_tokens=128, max_logprob_mismatch=20.0)
    return (
        Trainer(make_config(learner, dtype=dtype), model, ranks).train(0, make_groups(0), lambda: None).stats.update_kl
    )


def logprobs_of(canary: Canary) -> torch.Tensor:
    return torch.from_numpy(np.frombuffer(canary.logprobs, "<f4").copy())


def reductions(when: str, ranks: Ranks) -> tuple[int, int]:
    """The passes of a step, and how often gradients are sent in them."""
    learner = plain_settings(
        LearnerSection, micro_batch_tokens=64, max_logprob_mismatch=20.0, measure_every=0, reduce_gradients=when
    )
    trainer = Trainer(make_config(learner), shard(make_model("qwen2"), ranks, "cpu", "float32"), ranks)
    passes = []
    with patch.object(_Collective, "__call__", autospec=True, side_effect=_Collective.__call__) as calls:
        trainer.train(0, make_groups(0), lambda: passes.append(None))
    return len(passes), sum("op" in call.kwargs for call in calls.call_args_list)  # a gather has none


def measured_rates(ranks: Ranks) -> list[float]:
    model = make_model("qwen2")
    learner = plain_settings(
        LearnerSection, lr="auto", mini_batches=2, micro_batch_tokens=128, max_logprob_mismatch=20.0
    )
    trainer = Trainer(make_config(learner), shard(model, ranks, "cpu", "float32"), ranks)
    return [trainer.train(step, make_groups(step), lambda: None).stats.lr for step in range(STEPS)]


def published_in_place(ranks: Ranks) -> dict[str, tuple[bool, int]]:
    """For each model: whether all its versions have the bytes of safetensors, and the tensors that were gathered."""
    found = {}
    for family in ("qwen2", "experts"):
        model = make_model(family)
        for rows in (1, 5):  # the second rank has none of them, or fewer
            model.register_parameter(f"odd{rows}", torch.nn.Parameter(torch.arange(3.0 * rows).view(rows, 3)))
        model, feed, equal, gathered = shard(model, ranks, "cpu", "bfloat16"), ScriptedFeed(), True, 0
        config = msgspec.structs.replace(
            make_config(plain_settings(LearnerSection)), model=ModelSection(path="-", dtype="bfloat16")
        )
        with TemporaryDirectory(dir="/dev/shm") as own:
            publisher = Publisher(config, Path(ranks.share(own)), model, feed.shared(), ranks)
            for version in range(KEEP + 1):
                torch._foreach_add_([one.detach() for one in model.parameters()], 0.01)
                with patch.object(DTensor, "full_tensor", autospec=True, side_effect=DTensor.full_tensor) as calls:
                    publisher.publish(version, version, copy=False)
                gathered, weights = gathered + calls.call_count, gather_weights(weights_of(model, "bfloat16"), ranks)
                for one in feed.published[-1:]:
                    expected = save(checkpoint_names(skeleton(model.config), weights), {"format": "pt"})
                    equal &= Path(one.weights.path).read_bytes() == expected
        found[family] = equal and len(feed.published) == KEEP + 1, gathered
    return found


def with_odd_weights() -> PreTrainedModel:
    model = make_model("experts")
    for shape in ((1, 30), (5, 30), (33,)):  # the second rank has no rows, or fewer
        model.register_parameter(f"odd{shape[0]}", torch.nn.Parameter(torch.randn(shape)))
    return model


def rounded_weights(ranks: Ranks) -> dict[str, torch.Tensor]:
    return gather_weights(weights_of(shard(with_odd_weights(), ranks, "cpu", "bfloat16"), "bfloat16"), ranks)


def in_passes(ranks: Ranks) -> dict[str, torch.Tensor]:
    """The weights with which passes compute, rounded by the kernel for GPUs."""
    model = shard(with_odd_weights(), ranks, "cpu", "bfloat16")
    with pytest.MonkeyPatch.context() as monkeypatch:
        interpret_triton(monkeypatch)
        monkeypatch.setattr("gvm_stream.learner.precision.rounded_weights.FUSED_DEVICES", ("cpu",))
        with RoundedWeights(model, "bfloat16").in_use():
            for module in model.modules():
                if isinstance(module, FSDPModule):
                    module.unshard()
    return {name: one.detach().clone() for name, one in model.named_parameters()}


def as_a_rank(task: str, folder: Path) -> None:
    torch.set_num_threads(1)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # torchrun sends it as soon as one rank has failed
    with join_ranks("cpu") as ranks:
        if task == "fail":
            if ranks.rank == 1:
                raise TrainingError("nothing is left")
            ranks.gather(None)
        for loss in FAMILIES:
            result = run_steps(loss, ranks, folder)
            if ranks.first:
                torch.save(result, folder / f"{loss}.pt")
        for family in ("Mistral", "gpt-oss"):
            change = weight_change(folder / family, trees=True, ranks=ranks, gradient_checkpointing=True)
            if ranks.first:
                torch.save(change.weights, folder / f"{family}.pt")
        for name, keys in ONE_IMAGE.items():
            change = weight_change(folder / "Qwen3-VL", trees=True, ranks=ranks, **keys)
            if ranks.first:
                torch.save(change.weights, folder / f"{name}.pt")
        torch.save({when: reductions(when, ranks) for when in ("step", "pass")}, folder / f"reductions-{ranks.rank}.pt")
        torch.save(measured_rates(ranks), folder / f"rates-{ranks.rank}.pt")
        torch.save(first_update_kl(ranks, "bfloat16"), folder / f"kl-{ranks.rank}.pt")
        variances = [measured_pairs(ranks, *how) for how in MEASURED]
        torch.save(variances, folder / f"variances-{ranks.rank}.pt")
        torch.save(published_in_place(ranks), folder / f"in-place-{ranks.rank}.pt")
        torch.save(rounded_weights(ranks), folder / f"rounded-{ranks.rank}.pt")
        if find_spec("triton"):
            torch.save(in_passes(ranks), folder / f"in-passes-{ranks.rank}.pt")
        for estimator in ESTIMATORS:
            weights = steps_with_reference(ranks, folder / "start", estimator)
            if ranks.first:
                torch.save(weights, folder / f"{estimator}.pt")
        trainer = make_trainer("pg", shard(make_model("qwen2"), ranks, "cpu", "float32"), ranks)
        end = partial(os.kill, os.getpid(), signal.SIGKILL) if ranks.rank == 1 else lambda: None
        trainer.train(0, make_groups(0), end)


@pytest.fixture(scope="module")
def two_ranks(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What two ranks have left that trained with every loss, until one of them was killed in the middle of a step."""
    folder = tmp_path_factory.mktemp("ranks")
    reference_model().save_pretrained(folder / "start")
    for family in ("Mistral", "gpt-oss", "Qwen3-VL"):
        save_family(family, folder / family)
    statuses, said = forks.on_two_ranks("-m", __name__, "train", folder)
    assert (folder / f"{ESTIMATORS[-1]}.pt").exists(), said
    assert statuses == [1, -signal.SIGKILL]
    (folder / "said").write_text(said)
    return folder


def test_two_ranks_write_the_bytes_of_safetensors_to_shared_memory_without_gathering(two_ranks: Path) -> None:
    found = torch.load(two_ranks / "in-place-0.pt")
    assert found["qwen2"] == (True, 0)
    assert found["experts"][0]


def test_two_ranks_round_their_weights_as_one_does(two_ranks: Path) -> None:
    torch.testing.assert_close(torch.load(two_ranks / "rounded-0.pt"), rounded_weights(Ranks()), rtol=0, atol=0)


@pytest.mark.parametrize("rank", [0, 1])
def test_the_passes_of_two_ranks_have_the_published_weights_bit_for_bit(two_ranks: Path, rank: int) -> None:
    pytest.importorskip("triton")
    torch.testing.assert_close(torch.load(two_ranks / f"in-passes-{rank}.pt"), rounded_weights(Ranks()), rtol=0, atol=0)


def test_two_ranks_measure_the_learning_rate_of_one(two_ranks: Path) -> None:
    first, second = (torch.load(two_ranks / f"rates-{rank}.pt") for rank in range(2))
    assert first == second == pytest.approx(measured_rates(Ranks()), rel=0.02)
    assert first[-1] > 2 * first[0]  # the first batch already has an update after the first measurement


def test_two_ranks_measure_the_variance_of_the_whole_gradient(two_ranks: Path) -> None:
    first, second = (torch.load(two_ranks / f"variances-{rank}.pt") for rank in range(2))
    assert first == second == [pytest.approx(exact_pairs(lora_rank), rel=0.02) for _, lora_rank in MEASURED]


def test_two_ranks_in_bfloat16_measure_the_kl_of_their_master_weights(two_ranks: Path) -> None:
    first, second = (torch.load(two_ranks / f"kl-{rank}.pt") for rank in range(2))
    assert first == second == pytest.approx(first_update_kl(Ranks(), "float32"), rel=0.2, abs=0)


@pytest.mark.parametrize("loss", FAMILIES)
def test_two_ranks_take_the_steps_of_one(two_ranks: Path, tmp_path: Path, loss: str) -> None:
    one, two = run_steps(loss, Ranks(), tmp_path), torch.load(two_ranks / f"{loss}.pt")
    assert two["weights"].keys() == one["weights"].keys()
    start = gather_weights(weights_of(make_model(FAMILIES[loss])), Ranks())
    for name, weight in one["weights"].items():
        assert (weight - start[name]).abs().max() > 1e-3
        torch.testing.assert_close(two["weights"][name], weight, atol=CLOSE[loss], rtol=0)
    for figures, expected in zip(two["figures"], one["figures"], strict=True):
        assert figures == pytest.approx(expected, rel=10 * CLOSE[loss], abs=10 * CLOSE[loss])
    for canary, expected in zip(two["canaries"], one["canaries"], strict=True):
        torch.testing.assert_close(canary, expected, atol=10 * CLOSE[loss], rtol=0)
    assert two["reasons"] == one["reasons"]
    assert one["reasons"][:STEPS] == [""] * STEPS
    if loss != "rspo":  # its other mini-batch is as good as before
        assert one["reasons"][STEPS].endswith("because of group 4")


@pytest.mark.parametrize("family", ["Mistral", "gpt-oss"])
def test_prefix_trees_on_two_ranks_have_the_gradient_of_rows_on_one(two_ranks: Path, family: str) -> None:
    assert_same(torch.load(two_ranks / f"{family}.pt"), weight_change(two_ranks / family, trees=False).weights)


@pytest.mark.parametrize("encoder", ONE_IMAGE)
def test_two_ranks_of_which_one_has_an_image_have_the_gradient_of_one(two_ranks: Path, encoder: str) -> None:
    alone = weight_change(two_ranks / "Qwen3-VL", trees=False, **ONE_IMAGE[encoder])
    assert_same(torch.load(two_ranks / f"{encoder}.pt"), alone.weights, 1e-3)


@pytest.mark.parametrize("estimator", ESTIMATORS)
def test_two_ranks_take_the_steps_of_one_with_a_divided_reference(two_ranks: Path, estimator: str) -> None:
    """And with advantages that compare rollouts on different ranks."""
    one, two = steps_with_reference(Ranks(), two_ranks / "start", estimator), torch.load(two_ranks / f"{estimator}.pt")
    for name, weight in one.items():
        torch.testing.assert_close(two[name], weight, atol=1e-5, rtol=0)


@pytest.mark.parametrize("loss", FAMILIES)
def test_a_checkpoint_of_two_ranks_is_continued_by_one(two_ranks: Path, loss: str) -> None:
    (found,) = complete_checkpoints(two_ranks / loss)
    assert (found.step, found.version) == (SAVED, SAVED)
    model = load_model(str(found.path), "float32", "cpu")
    trainer = make_trainer(loss, model, Ranks())
    state = trainer.state_dict()
    read_trainer_state(found.path, state, Ranks())
    trainer.load_state_dict(state)
    assert trainer.trained_steps == SAVED * (2 if loss == "rspo" else 1)
    for step in range(SAVED, STEPS):
        assert trainer.train(step, make_groups(step), lambda: None).trained
    trainer.train(STEPS, make_groups(STEPS, off_by=1e3), lambda: None)
    weights = torch.load(two_ranks / f"{loss}.pt")["weights"]
    for name, weight in gather_weights(weights_of(model), Ranks()).items():
        torch.testing.assert_close(weight, weights[name], atol=CLOSE[loss], rtol=0)


def test_gradients_are_sent_once_a_step_or_after_every_pass(two_ranks: Path) -> None:
    found = torch.load(two_ranks / "reductions-0.pt")
    (passes, once), (_, always) = found["step"], found["pass"]
    assert passes > 2
    assert always == passes * once > 0


def test_an_error_of_one_rank_ends_the_others_with_its_reason(tmp_path: Path) -> None:
    statuses, said = forks.on_two_ranks("-m", __name__, "fail", tmp_path)
    assert statuses == [1, 1]
    assert "TrainingError: nothing is left" in said
    assert "StreamError: the learner ends because of rank 1: nothing is left" in said


def test_the_others_say_which_rank_was_killed(two_ranks: Path) -> None:
    """In the middle of a step, where torch has no word for it."""
    said = (two_ranks / "said").read_text()
    assert "StreamError: the learner ends because of rank 1, which is gone (killed or crashed)" in said


@pytest.mark.parametrize("victim", [0, 1])
def test_a_learner_that_loses_a_rank_ends_with_a_sentence_and_leaves_nothing(tmp_path: Path, victim: int) -> None:
    """While rank 0 waits for the allocator's welcome, and the other for rank 0."""
    address, output = free_address(), tmp_path / "learner.txt"

    async def hear_hello() -> None:
        with trio.fail_after(TIMEOUT_S):
            async with router(StreamSection(address=address)) as allocator:
                await allocator.recv()

    with learner([str(CONFIG), *steady(tmp_path, stream__address=address)], output) as launcher:
        trio.run(hear_hello)
        everyone = descendants(launcher.pid)
        kill(ranks_of(launcher.pid)[victim])
        assert launcher.wait(TIMEOUT_S) == 1
        assert gone_within(everyone, TIMEOUT_S) == []
    assert f"error: the learner ends because of rank {victim}, which is gone (killed or crashed)" in output.read_text()


@pytest.mark.essential
def test_a_learner_on_two_ranks_is_interrupted_and_resumed(tmp_path: Path) -> None:
    given = steady(tmp_path, run__steps="7", learner__checkpoint_every="4")
    common = ["--config", str(CONFIG), *given]
    with (
        started(["allocator", *common], tmp_path / "allocator.txt") as allocator,
        started(["producer", *common], tmp_path / "producer.txt") as producer,
    ):
        with Gate(tmp_path) as gate, learner([str(CONFIG), *given], tmp_path / "learner.txt") as ranks:
            gate.hold(2)
            everyone = descendants(ranks.pid)
            ranks.send_signal(signal.SIGTERM)
            ranks.wait(TIMEOUT_S)
            assert gone_within(everyone, TIMEOUT_S) == []
        assert "learner ends: interrupted" in (tmp_path / "learner.txt").read_text()
        newest = complete_checkpoints(tmp_path / "run" / "checkpoints")[0]
        assert newest.step >= 2
        with learner([str(CONFIG), "--resume", *given], tmp_path / "again.txt") as ranks:
            statuses = [process.wait(TIMEOUT_S) for process in (ranks, allocator, producer)]
            assert statuses == [0, 0, 0], (tmp_path / "again.txt").read_text()
    assert f"continuing from {newest.path}" in (tmp_path / "again.txt").read_text()
    content = report(tmp_path)
    assert content["outcome"] == "finished"
    assert [row["step"] for row in content["history"]["steps"]] == list(range(7))
    assert_account_sums(content)


def learner(arguments: list[str], output: Path):
    """Two ranks of `gvm_stream.learner ARGUMENTS` under torchrun, output in a file."""
    words = ["--standalone", "--nproc-per-node=2", "-m", "gvm_stream.learner", *arguments]
    return started(words, output, module="torch.distributed.run")


if __name__ == "__main__":
    as_a_rank(sys.argv[1], Path(sys.argv[2]))
