"""The learner's passes in 16 bits have the weights that engines get."""

from contextlib import suppress

import pytest
import torch
from msgspec.structs import replace

from gvm_stream.config import LearnerSection
from gvm_stream.learner.distributed.sharding import weights_of
from gvm_stream.learner.precision.as_published import as_published
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models.stochastic_rounding import DROPPED_BITS
from tests.support.training import first_gradient, good_and_bad, make_config, make_model, train


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_casts_give_the_published_weights_and_the_masters_come_back_even_after_an_error(monkeypatch, dtype):
    """A weight in the very middle between two numbers, or a subnormal one, may be cast to the other."""
    low = getattr(torch, dtype)
    half = 1 << DROPPED_BITS[low] - 1
    monkeypatch.setattr("gvm_stream.learner.precision.as_published.BLOCK", 50)
    model = make_model()
    for name, odd in {"scalar": torch.tensor(0.3), "zeros": torch.zeros(5), "turned": torch.randn(7, 3, 9).mT}.items():
        model.register_parameter(name, torch.nn.Parameter(odd))
    masters, published = {name: one.clone() for name, one in weights_of(model).items()}, weights_of(model, dtype)
    assert not torch.equal(published["turned"], masters["turned"].to(low))
    with suppress(torch.OutOfMemoryError), as_published(model, dtype):
        for name, one in model.named_parameters():
            wrong = masters[name][one.to(low) != published[name]]
            assert ((wrong.view(torch.int32) % (2 * half) == half) | (wrong.abs() < torch.finfo(low).tiny)).all()
        raise torch.OutOfMemoryError
    assert all(torch.equal(one, masters[name]) for name, one in model.named_parameters())


def test_the_gradient_is_that_of_the_published_weights():
    def gradient(values):
        model = make_model()
        groups = good_and_bad(model)
        matrices = {name: one for name, one in values(model).items() if "proj" in name or "lm_head" in name}
        model.bfloat16().float().load_state_dict(matrices, strict=False)  # autocast leaves the other weights in float32
        train(trainer := Trainer(make_config(LearnerSection(lr=1e-6), dtype="bfloat16"), model), groups)
        return first_gradient(trainer)

    of_masters = gradient(lambda model: {name: one.clone() for name, one in weights_of(model).items()})
    assert torch.equal(of_masters, gradient(lambda model: weights_of(model, "bfloat16")))


def test_a_reference_with_the_same_float32_weights_has_no_divergence(tmp_path):
    (model := make_model()).save_pretrained(tmp_path)
    config = make_config(LearnerSection(kl_coefficient=0.1), dtype="bfloat16")
    config = replace(config, model=replace(config.model, path=str(tmp_path)))
    assert train(Trainer(config, model), good_and_bad(model)).stats.kl == 0
