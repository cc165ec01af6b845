"""What has moved or was renamed is still found by its old path and name."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

import msgspec
import pytest

from gvm_stream.compat.aliases import MOVED, RENAMED
from gvm_stream.compat.finder import find
from tests.support.stream_processes import free_address

PROGRAMS = [old for old in MOVED if old.endswith("__main__")]


def cases(paths):
    needs_vllm = {old for old, new in paths.items() if "vllm" in new or "nccl" in new}
    return [pytest.param(old, marks=[pytest.mark.vllm] * (old in needs_vllm)) for old in paths if old not in PROGRAMS]


@pytest.mark.parametrize("old", cases(MOVED))
def test_an_old_import_path_leads_to_the_module_itself(old):
    found, module = import_module(f"gvm_stream.{old}"), import_module(f"gvm_stream.{MOVED[old]}")
    assert found is module
    assert module.__spec__.name == module.__name__ == f"gvm_stream.{MOVED[old]}"


@pytest.mark.parametrize("path", cases({path: path for path in RENAMED}))
def test_a_module_has_what_it_had_by_its_old_names(path):
    module = import_module(f"gvm_stream.{path}")
    for old, new in RENAMED[path].items():
        owner, _, member = old.rpartition(".")
        if owner:
            assert member in vars(getattr(module, owner))
        else:
            assert getattr(module, old) is (find(new) if "." in new else getattr(module, new))
    assert not hasattr(module, "something_else")


def test_a_module_that_was_a_package_still_has_its_modules():
    code = "from gvm_stream.commands.init import draft; from gvm_stream.report import charts; print(draft.__name__)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "gvm_stream.runner.setup.draft\n"


def test_an_old_module_runs_as_a_program(tmp_path):
    section = msgspec.json.encode({"weights_address": free_address()}).decode()
    command = [sys.executable, "-m", "gvm_stream.learner.weight_server", str(tmp_path), section]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout.readline() == "ready\n"
        server.stdin.close()
        assert server.wait(60) == 0


def test_the_learner_runs_as_the_module_that_torchrun_is_given():
    done = subprocess.run([sys.executable, "-m", "gvm_stream.learner", "none.toml"], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (2, "error: configuration file none.toml does not exist\n")


def test_a_loop_with_the_released_names_and_keywords_works():
    from gvm_stream.allocator import BatchAllocator, Fate, OnlineAllocator, Scored, Settings, Settled, Told

    allocator = OnlineAllocator(Settings(prompts_per_step=1, max_lag=0), seed=0)
    allocator.add(["a"])
    allocator.start(0)
    items = allocator.ask(100, 0)
    for item in items:
        outcome = Scored(reward=item.index % 2, tokens=3, seconds=0.0, oldest_version=0)
        assert isinstance(allocator.take(work=item.work, attempt=0, outcome=outcome), Told)
    assert allocator.observe_energy(work=items[0].work, energy=2.0)
    allocator.settle(step=0, version=1, fates={Fate.TRAINED: [item.work for item in items]})
    assert allocator.settled_steps == 1
    done = BatchAllocator(Settings(), seed=0).settle(["a", "a"], [1.0, 0.0], [3, 3], energies=[1.0, 2.0])
    assert isinstance(done, Settled)


def test_the_released_batch_of_the_learner_works():
    from dataclasses import replace

    from gvm_stream.learner.batch import pack, padding_share, plan_batch
    from gvm_stream.learner.objective import Objective

    from gvm_stream.config.file import load_config
    from gvm_stream.estimators.demonstrations import Dypo
    from gvm_stream.learner.model import response_energies, response_logprobs, response_states
    from tests.support import ROOT
    from tests.support.train_groups import group, int32, rollout
    from tests.support.training import make_model

    config = load_config(ROOT / "examples" / "arithmetic_groups.toml", ["learner.advantage=remax"])
    assert (config.extra_answers.greedy, config.most_cost) == (True, 2 * config.sampling.max_tokens)
    turns = msgspec.structs.replace(rollout(1, 0.0, length=3), spans=((0, 0, 1), (-1, 1, 2), (0, 2, 3)), answers=(1.0,))
    failed = msgspec.structs.replace(group(4, msgspec.structs.replace(turns, tokens=int32(4, 5, 6))), solution=int32(7))
    plan = plan_batch([failed], replace(Objective.of(config), demonstrations=Dypo()), max_lag=1)
    assert [(row.work, row.tokens.tolist(), row.advantage) for row in plan.rows] == [
        (1, [1, 2, 3, 4, 5, 6], -1.0),
        (-5, [1, 2, 3, 7], 1.0),
    ]
    assert (plan.rows[0].places.tolist(), plan.compared[4].works) == ([3, 5], (1,))
    (batch,), model = pack(plan.rows, micro_batch_tokens=100), make_model()
    assert (batch.works, batch.index[2].tolist()) == ((1, -5), [3, 5, 3])
    assert padding_share(plan.rows, [batch]) == pytest.approx(2 / 12)
    assert (response_logprobs(model, batch, 1.0) < 0).tolist() == batch.mask.tolist()
    assert (response_energies(model, batch, response_states(model, batch), 1.0, seed=0) > 0).all()
    from gvm_stream.learner.distributed import Ranks, balance

    shares = [balance(plan.rows, Ranks(rank, 2)) for rank in range(2)]
    assert [[row.work for row in share] for share in shares] == [[1], [-5]]


def test_structs_take_either_keyword_and_keep_their_stored_fields():
    from gvm_stream.allocator import Gain, Member, Scored, WorkItem

    rest = {"reward": 1.0, "tokens": 3, "oldest_version": 0}
    scored = Scored(grad_sq_norm=2.0, seconds=0.0, **rest)
    assert scored == Scored(energy=2.0, seconds=0.0, **rest)
    assert (scored.energy, scored.grad_sq_norm, msgspec.to_builtins(scored)["energy"]) == (2.0, 2.0, 2.0)
    assert msgspec.structs.replace(scored, energy=3.0).grad_sq_norm == 3.0
    with pytest.raises(TypeError, match="both grad_sq_norm and energy"):
        Scored(grad_sq_norm=2.0, energy=2.0, seconds=0.0, **rest)
    assert Member(rollout_id=7, index=0, coefficient=1.0, **rest).work == 7
    assert WorkItem(rollout_id=7, attempt=0, group=0, prompt="", index=0, step=0, min_version=0, reason="").work == 7
    assert Gain(None, None, None, uniform_groups=1, allocated_visits=2).allocated_groups == 2


@pytest.mark.parametrize(("costs", "rollout"), [("visit_costs", "work"), ("group_costs", "rollout_id")])
def test_methods_and_prompt_stats_take_either_keyword(costs, rollout):
    from dataclasses import replace

    import numpy as np

    from gvm_stream.allocator import OnlineAllocator, Scored, Settings

    allocator = OnlineAllocator(Settings(), seed=0)
    allocator.add(["a"], **{costs: [5.0]})
    outcome = Scored(reward=1.0, tokens=3, seconds=0.0, oldest_version=0)
    assert allocator.tell(attempt=0, outcome=outcome, **{rollout: allocator.ask(1, 0)[0].work}).kept
    view = replace(allocator.planner.view(np.arange(1), 0), least=3, max_rollouts=9, energy_success=np.full(1, 4.0))
    assert (view.min_rollouts, view.most, view.grad_sq_norm_success[0], view.visit_cost[0]) == (3, 9, 4.0, 5.0)
    known = allocator.explain("a")
    assert (known.groups, known.open_groups) == (known.visits, known.open_visits)
