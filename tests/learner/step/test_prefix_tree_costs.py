"""Where the learner takes prefix trees, and what it keeps together."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gvm_stream.commands.doctor.commands import checks
from gvm_stream.config import LearnerSection
from gvm_stream.learner.step.batch_plan import BatchPlan
from gvm_stream.learner.step.micro_batches import PassPlanner
from gvm_stream.learner.step.mini_batches import deal, parts_to_measure
from gvm_stream.learner.step.prefix_tree_costs import MAX_SHARING, TreeCosts, TreeRows, why_rows
from gvm_stream.methods import LearnerMethod, load_methods
from gvm_stream.models.prefix_tree import PrefixTree
from gvm_stream.sample import SampleGroup
from tests.support.families import save_family
from tests.support.plain import plain_settings
from tests.support.samples import sample
from tests.support.training import make_config, make_model
from tests.support.trees import FREE_ATTENTION

SMOLLM2 = TreeCosts(keys=3 * 576, slowdown=1.5, block=192)


def groups(count, *, common=0, prompt=100, response=50, size=8, kinds=1):
    """Prompts begin with one of some `kinds` of instructions of `common` tokens."""
    rng, made = np.random.default_rng(0), []
    for number in range(count):
        tokens = [number % kinds] * common + rng.integers(9, 9999, prompt).tolist()
        rows = [sample([*tokens, *rng.integers(9, 9999, response)], len(tokens), j) for j in range(size)]
        rows = tuple(replace(row, group_id=number) for row in rows)
        known = {"prompt_ids": rows[0].prompt_ids, "solution_ids": rows[0].prompt_ids[:0], "prior": (1, 1)}
        made.append(SampleGroup(id=number, weight=1.0, shadow=False, rollouts=rows, samples=rows, **known))
    return made


def plan_of(some):
    return BatchPlan(tuple(row for one in some for row in one.samples), {}, (), 0, {one.id: 1.0 for one in some}, ())


def nodes(rows):
    return len(PrefixTree.of([row.token_ids for row in rows]))


@given(
    st.lists(st.tuples(st.integers(1, 300), st.lists(st.integers(1, 2), min_size=1, max_size=9)), max_size=90),
    st.integers(1, 400),
    st.integers(1, 5),
    st.sampled_from(["cpu", "cuda"]),
)
def test_every_row_has_one_place_and_every_tree_keeps_the_limit(shapes, limit, ranks, device):
    rows = [sample([0] * prompt + response, prompt, i) for i, (prompt, response) in enumerate(shapes)]
    passes = PassPlanner.on(device, limit, ranks, FREE_ATTENTION).plan(rows)
    assert all(len(one) == ranks and any(one) for one in passes)
    batches = [batch for one in passes for batch in one]
    assert sorted(row.rollout_id for batch in batches for row in batch) == list(range(len(rows)))
    for batch in (batch for batch in batches if len(batch) > 1):
        padded = len(batch) * max(row.length for row in batch)
        assert (nodes(batch) if isinstance(batch, TreeRows) else padded) <= limit
        assert sum(row.num_loss_tokens for row in batch) <= limit
        assert padded <= MAX_SHARING * limit


@pytest.mark.parametrize(("ranks", "limit"), [(1, 2048), (1, 16_384), (2, 3000), (3, 1400)])
def test_no_group_is_cut_if_it_fits(ranks, limit):
    passes = PassPlanner.on("cpu", limit, ranks, SMOLLM2).plan(plan_of(groups(12, prompt=1000)).rows)
    assert sum(nodes(batch) for one in passes for batch in one if batch) <= 12 * 1400


def test_trees_that_share_nothing_do_not_fill_a_large_pass_on_a_cpu():
    passes = PassPlanner.on("cpu", 16_384, 1, SMOLLM2).plan(plan_of(groups(12, prompt=1000)).rows)
    assert max(nodes(batch) for (batch,) in passes) <= 2800


def test_rows_stay_where_a_tree_would_save_too_little():
    planner = PassPlanner.on("cpu", 8192, 1, SMOLLM2)
    assert not planner.shares(plan_of(groups(16, size=1)).rows)
    assert not planner.shares(plan_of(groups(2, prompt=10, response=900)).rows)
    assert planner.shares(plan_of(groups(16, size=1, common=80, prompt=30, response=5)).rows)


def test_steps_keep_long_instructions_together_and_are_random_otherwise():
    planner = PassPlanner.on("cpu", 8192, 1, SMOLLM2)

    def dealt(some, planner):
        return [[one.id for one in step.groups] for step in deal(some, plan_of(some), 4, 0, planner)]

    together = dealt(groups(16, common=2000, prompt=20, response=5, kinds=4), planner)
    assert sorted(map(sorted, together)) == [list(range(kind, 16, 4)) for kind in range(4)]
    for some in (groups(16, common=20, kinds=4), groups(16, common=2000)):
        assert dealt(some, planner) == dealt(some, None)


def test_measuring_the_variance_repeats_a_common_prefix_as_little_as_it_can():
    some = groups(16, common=1000, prompt=20, response=5)
    (step,) = deal(some, plan_of(some), 1, 0)
    assert len(parts_to_measure(step, plan_of(some), PassPlanner.on("cpu", 8192, 1, SMOLLM2), 0)) == 4


class Looking(LearnerMethod):
    def before_batch(self, steps, run):
        pass


class Knowing(Looking):
    needs_rows = False


def test_a_method_that_may_look_into_the_model_keeps_rows_unless_it_says_otherwise():
    def reason(name):
        config = make_config(plain_settings(LearnerSection))
        config = replace(config, run=replace(config.run, methods=(f"{__name__}:{name}",)))
        return why_rows([make_model()], load_methods(config, "all"))

    assert reason("Looking") == "Looking may read the layers as rows, and does not say needs_rows = False"
    assert reason("Knowing") == ""


@pytest.mark.parametrize(
    ("family", "attention", "said"),
    [
        ("Gemma-3", "auto", "the learner computes a prefix that samples share once"),
        ("LFM2", "auto", "repeats their prompts: Lfm2ForCausalLM has layers other than attention (conv)"),
        ("Llama", "flash_attention_2", 'repeats their prompts: the kernel "flash_attention_2" takes no mask'),
    ],
)
def test_doctor_says_what_keeps_rows(family, attention, said, tmp_path):
    config = make_config(plain_settings(LearnerSection, attention=attention))
    config = replace(config, model=replace(config.model, path=str(save_family(family, tmp_path))))
    assert said in checks(config)["prefix tree"]().found
