"""Methods of a user take part through the hooks alone."""

from __future__ import annotations

import sys
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from gvm_stream.broker.peers.joining import check_hello
from gvm_stream.config import LearnerSection, RunSection
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError, StreamError
from gvm_stream.learner.trainer import Trainer
from gvm_stream.methods import LearnerMethod, PromptMethod, load_methods
from gvm_stream.stream.protocol.link import identity_of
from gvm_stream.stream.protocol.messages import PROTOCOL, Hello
from gvm_stream.stream.protocol.shared_config import shared_config_of
from tests.support import ROOT
from tests.support.plain import plain_settings
from tests.support.training import first_gradient, good_and_bad, make_config, make_model, train

REMAX = ROOT / "examples" / "own_remax.py"


def gradient(*methods: str, advantage: str = "rloo"):
    model = make_model()
    config = make_config(plain_settings(LearnerSection, advantage=advantage, max_grad_norm=1e9))
    trainer = Trainer(replace(config, run=plain_settings(RunSection, methods=methods)), model)
    group = good_and_bad(model)
    train(trainer, replace(group, rollouts=tuple(replace(one, answers=(0.25,)) for one in group.rollouts)))
    return first_gradient(trainer), trainer


def test_remax_outside_the_package_has_the_gradient_of_that_inside():
    inside, _ = gradient(advantage="remax")
    assert inside.norm() > 0
    assert torch.equal(gradient(f"{REMAX}:GreedyResponse", advantage=f"{REMAX}:Remax")[0], inside)


class Tripling(LearnerMethod):
    """Doubles the advantages, multiplies the terms by 1.5, and writes down its hooks."""

    first_pass = True

    def setup(self, learner):
        self.calls = ["setup"]

    def augment_batch(self, groups, step):
        self.calls.append("augment_batch")
        return groups

    def before_batch(self, steps, run):
        self.calls.append("before_batch")

    def before_step(self, step):
        self.calls.append("before_step")
        return {sample.key: np.array([2 * sample.advantage]) for sample in step.samples}

    @contextmanager
    def around_forward(self, forward):
        yield
        self.calls.append("pass with gradient" if forward.responses.logprobs.requires_grad else "first pass")

    def loss_terms(self, terms, forward):
        return 1.5 * terms

    def after_batch(self):
        self.calls.append("after_batch")

    def state_dict(self):
        return {"calls": self.calls}


def test_the_hooks_of_the_learner_act_in_their_order():
    found, trainer = gradient(f"{__name__}:Tripling")
    torch.testing.assert_close(found, 3 * gradient()[0])
    assert trainer.state_dict()["method_Tripling"]["calls"] == [
        *("setup", "augment_batch", "before_batch", "first pass", "before_step", "pass with gradient", "after_batch")
    ]


class Dropping(LearnerMethod):
    def augment_batch(self, groups, step):
        return [replace(group, samples=(replace(group.samples[0], advantage=1.0),)) for group in groups]

    def state_dict(self):
        return {"trained_steps": 777}

    def load_state_dict(self, state):
        Dropping.loaded = state


def test_a_method_may_drop_samples_and_save_any_key():
    model = make_model()
    config = replace(
        make_config(plain_settings(LearnerSection, advantage="grpo")),
        run=plain_settings(RunSection, methods=(f"{__name__}:Dropping",)),
    )
    trainer = Trainer(config, model)
    assert train(trainer, good_and_bad(model)).fates == {"trained": (0,), "zero_signal": (1,), "stale": ()}
    trainer.load_state_dict(trainer.state_dict())
    assert (trainer.trained_steps, Dropping.loaded) == (1, {"trained_steps": 777})


class Misspelt(LearnerMethod):
    def augment_batches(self, groups, step): ...


class Misplaced(PromptMethod):
    def augment_batch(self, groups, step): ...


class Short(LearnerMethod):
    def augment_batch(self, groups): ...


@pytest.mark.parametrize("name", ["Misspelt", "Misplaced", "Short"])
def test_a_hook_that_would_not_be_called_is_refused(name):
    config = replace(
        make_config(plain_settings(LearnerSection)), run=plain_settings(RunSection, methods=(f"{__name__}:{name}",))
    )
    with pytest.raises(ConfigError, match=r"expected augment_batch\(self, groups, step\) of a LearnerMethod"):
        load_methods(config, "all")


def test_reading_a_configuration_runs_no_code_of_the_user(tmp_path, monkeypatch):
    (tmp_path / "never_imported.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    keys = ("allocation.policy", "learner.advantage", "learner.loss", "verifier.kind", "producer.engine")
    given = [*(f"{key}=never_imported:X" for key in keys), 'run.methods=["never_imported:X"]']
    load_config(ROOT / "examples" / "arithmetic_groups.toml", given)
    assert "never_imported" not in sys.modules


def test_files_of_classes_are_found_beside_the_configuration_from_any_folder():
    given = ["learner.advantage=own_remax.py:Remax", 'run.methods=["own_remax.py:GreedyResponse"]']
    config = load_config(ROOT / "examples" / "arithmetic_groups.toml", given)
    assert (config.learner.advantage, config.run.methods) == (f"{REMAX}:Remax", (f"{REMAX}:GreedyResponse",))


@pytest.mark.parametrize("having", ["allocator", "producer"])
def test_a_process_without_the_methods_of_the_others_is_refused(having):
    plain = make_config(plain_settings(LearnerSection))
    shared = dict.fromkeys(("allocator", "producer"), shared_config_of(plain))
    shared[having] = shared_config_of(
        replace(plain, run=plain_settings(RunSection, methods=(f"{REMAX}:GreedyResponse",)))
    )
    hello = Hello(protocol=PROTOCOL, role="producer", name="p", epoch=1, agreed=shared["producer"])
    with pytest.raises(StreamError, match=r"run\.methods = "):
        check_hello(identity_of("producer", "p", 1), hello, shared["allocator"])
