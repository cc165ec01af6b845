"""A method, a policy, a verifier and an engine from outside the package, in one run that is killed."""

from __future__ import annotations

import json
import os
import signal

import pytest

from gvm_stream.commands.cli import main
from tests.support import ROOT
from tests.support.gate import Gate
from tests.support.stream_processes import (
    CONFIG,
    TIMEOUT_S,
    assert_account_sums,
    find,
    overrides,
    report,
    started,
)

REMAX, PLUGINS = ROOT / "examples" / "own_remax.py", ROOT / "tests" / "support" / "plugins.py"


@pytest.mark.essential
@pytest.mark.stream
def test_classes_of_the_user_train_in_bfloat16_and_survive_a_killed_allocator(tmp_path):
    given = overrides(
        tmp_path,
        run__steps="3",
        run__methods=json.dumps([f"{REMAX}:GreedyResponse"]),
        model__dtype="bfloat16",
        learner__advantage=f"{REMAX}:Remax",
        allocation__coefficient="reinforce",
        eval__prompts="32",
        allocation__policy="tests.support.plugins:ByVariance",
        allocation__options="{power=0.5}",
        verifier__kind=f"{PLUGINS}:LastWord",
        verifier__options="{prize=2.0}",
        producer__engine="tests.support.plugin_engine:Signing",
        producer__engine_options=f'{{signature="{tmp_path}/signature"}}',
    )
    output = tmp_path / "out.txt"
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), "--plain", *given], output) as supervisor:
        gate.hold(1)
        os.kill(find(supervisor.pid, "allocator"), signal.SIGKILL)
        gate.open()
        assert supervisor.wait(TIMEOUT_S) == 0, output.read_text()
    content = report(tmp_path)
    assert_account_sums(content)
    assert content["faults"]["allocator_restarts"] == 1
    assert content["tokens"]["extra"] > 0
    assert content["rollouts_by_fate"]["trained"] > 0
    first = content["history"]["evaluations"][0]
    assert first["reward"] == pytest.approx(2 * first["accuracy"]) != 0
    assert (tmp_path / "signature").read_text() == "bfloat16"
    assert "is not known" in (tmp_path / "run" / "report.html").read_text()


@pytest.mark.parametrize(
    ("override", "words"),
    [
        ("allocation.policy=nowhere:P", '"nowhere:P" cannot be imported: ModuleNotFoundError'),
        (f"allocation.policy={PLUGINS}:LastWord", "must be a subclass of Policy"),
        (f"verifier.kind={PLUGINS}:ByVariance", "must be a subclass of Verifier"),
        ("verifier.kind=mine", '"judge" or "reward_model" or a class as module:Class'),
        ("verifier.options={prize=1}", "are for a class as module:Class"),
        (f"producer.engine={PLUGINS}:LastWord", "has no submit, abort, step"),
        ("producer.engine=mine", 'expected "transformers" or "vllm" or "vllm-server" or a class as module:Class'),
        (f'run.methods=["{PLUGINS}:LastWord"]', "must be a subclass of Method"),
        (f'run.methods=["{REMAX}:GreedyResponse", "{REMAX}:GreedyResponse"]', "expected at most one in a run"),
    ],
)
def test_a_class_that_does_not_fit_is_refused_before_anything_starts(override, words, capsys):
    assert main(["config", str(CONFIG), f"--{override}"]) == 2
    assert words in capsys.readouterr().err
