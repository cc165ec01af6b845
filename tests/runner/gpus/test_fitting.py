"""What `init` chooses for described GPUs, what refusals advise, and how GPUs are divided. All is calculated."""

from __future__ import annotations

import json
import re
import shutil
import sys
from itertools import product

import pytest

from gvm_stream.config import step_budget
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus import rates
from gvm_stream.runner.gpus.assignment import OFFLOADING_SHARE
from gvm_stream.runner.gpus.fitting import changed
from gvm_stream.runner.gpus.placement import division_advice, place, shortage
from gvm_stream.runner.gpus.timing import BatchSeconds
from gvm_stream.stream.sizing.memory_needs import (
    Shape,
    cache_bytes,
    cache_rows,
    engine_bytes,
    learner_memory,
    main_memory_bytes,
)
from tests.support import ROOT
from tests.support.described_cards import CARDS, ENGINES, PAGE, QWEN, drafted, machine, table
from tests.support.effort import effort
from tests.support.rules import check_engine


def example(name, *overrides):
    return load_config(ROOT / "examples" / f"qwen2.5-{name}.toml", overrides)


def advised(text):
    return [setting.replace(" = ", "=") for setting in str(text).rpartition(" with ")[2].split(", ")]


def seconds(config, size, gpu, ranks, producers):
    divided = changed(config, {"learner.ranks": ranks, "run.producers": producers})
    return BatchSeconds.of(divided, QWEN[size], gpu).total


@pytest.mark.parametrize(("name", "size", "engine"), list(product(CARDS, QWEN, ENGINES)))
def test_a_chosen_run_fits_uses_all_gpus_and_is_divided_well(name, size, engine):
    for count in effort((1, 4), range(1, 9)):
        with machine(name, count, size) as gpus:
            if (name, count, size) == ("T4", 1, "7B"):
                with pytest.raises(ConfigError, match=r"it fits with sampling.max_tokens = 256"):
                    drafted(gpus, engine)
                continue
            config, shape = drafted(gpus, engine).config(), QWEN[size]
            places = place(config, gpus)
            check_engine(config)
        learner, vllm = places.pop("learner").gpus, config.producer.engine == "vllm"
        rows = min(config.producer.slots, 16) / 2 if vllm else cache_rows(config)
        cache = cache_bytes(config, shape, rows * config.max_length)
        for gpu in gpus:
            used = sum(engine_bytes(config, shape) + (one.cache or cache) for one in places.values() if gpu in one.gpus)
            assert 0 < used + (gpu in learner) * learner_memory(config, shape, len(learner)).total <= 0.951 * gpu.memory
        assert (name, config.model.dtype, vllm) != ("T4", "bfloat16", True)
        for ranks in range(len(learner) + 1, count):
            if learner_memory(config, shape, ranks).total > 0.95 * gpus[0].memory:
                continue  # with 4 bits, two ranks gather more than they shard
            usable = OFFLOADING_SHARE * (count * CARDS[name][1] << 30)
            if config.learner.offload_state and main_memory_bytes(config, shape, ranks, count - ranks) > usable:
                continue  # pinned memory is rounded up, by a factor that depends on the number of ranks
            other = seconds(config, size, gpus[0], ranks, count - ranks)
            assert seconds(config, size, gpus[0], len(learner), len(places)) <= 1.15 * other


def test_the_docs_have_the_table():
    assert table() in PAGE.read_text(), "python -m tests.support.described_cards"


def test_choices_are_explained():
    with machine("T4", 1, "1.5B", gib=32) as gpus:
        draft = drafted(gpus, "vllm", "producer.engine=vllm")
    notes = " ".join(draft.notes)
    assert 'For 1 x Tesla T4 (15 GiB): model.dtype = "float16"; compute capability 7.5 has no bfloat16.' in notes
    assert "learner.lora_rank = 16; training all weights does not fit" in notes
    assert (draft.config().learner.lr, draft.config().producer.engine) == ("auto", "vllm")


@pytest.mark.parametrize(("name", "size", "engine"), [("T4", "3B", "vllm"), ("24 GB", "7B", "vllm")])
def test_4_bits_come_last_with_an_engine_that_holds_them(name, size, engine):
    with machine(name, 1, size) as gpus:
        draft = drafted(gpus, "vllm")
        with pytest.raises(ConfigError, match=r'fits with model.quantization = "nf4-double"'):
            drafted(gpus, "vllm", 'model.quantization=""')
    assert (draft.config().producer.engine, draft.config().learner.optimizer) == (engine, "adamw")
    assert 'model.quantization = "nf4-double"; the whole weights do not fit' in " ".join(draft.notes)


def test_8_bit_moments_make_room_for_all_weights_if_an_adapter_is_ruled_out():
    with machine("40 GB", 1, "1.5B", gib=16) as (gpu,):
        gpus = [gpu._replace(memory=30 << 30)]
        assert drafted(gpus, "vllm").config().learner.optimizer == "adamw"
        assert drafted(gpus, "vllm", "learner.lora_rank=0").config().learner.optimizer == "adamw_8bit"


def test_without_bitsandbytes_a_refusal_names_its_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with machine("24 GB", 1, "7B") as gpus, pytest.raises(ConfigError, match=r"but \d x .* would do.*\[qlora\]"):
        drafted(gpus, "vllm")


def test_a_large_model_on_many_gpus_gets_a_measured_rate_and_a_batch_for_all_engines():
    with machine("80 GB", 8, "7B") as gpus:
        draft = drafted(gpus, "vllm")
        own = drafted(gpus, "vllm", "learner.lr=3e-6", "allocation.prompts_per_step=16").config()
    config = draft.config()
    assert (config.learner.lr, config.learner.warmup_steps) == ("auto", 0)
    assert 0.9 * config.run.producers * config.producer.slots <= step_budget(config.allocation) <= 2048
    assert config.run.producers > 1
    assert (own.learner.lr, own.learner.warmup_steps, own.allocation.prompts_per_step) == (3e-6, 0, 16)


def test_long_responses_keep_the_slots_and_get_a_lag_carry_over_and_more_engines():
    with machine("80 GB", 8, "7B") as gpus:
        short, medium, long = (drafted(gpus, "vllm", f"sampling.max_tokens={n}").config() for n in (128, 2048, 32768))
    assert not short.allocation.carry_over
    assert (long.allocation.max_lag, long.allocation.carry_over, long.producer.slots) == (3, True, 256)
    assert long.run.producers > medium.run.producers


@pytest.mark.parametrize(
    ("given", "lag", "carry_over"),
    [
        (["allocation.max_lag=0"], 0, False),
        (["allocation.max_lag=2"], 2, True),
        (["allocation.carry_over=false"], 4, False),
        (["allocation.prompts_per_step=2"], 5, True),
        (["run.recipe=single", "allocation.policy=gvm_two_stage", "allocation.rollouts_per_prompt=12"], 2, False),
        (["learner.mini_batches=32"], 1, True),
    ],
)
def test_the_lag_for_long_responses_goes_with_the_given_keys(given, lag, carry_over):
    with machine("80 GB", 8, "7B") as gpus:
        allocation = drafted(gpus, "vllm", "sampling.max_tokens=16384", *given).config().allocation
    assert (allocation.max_lag, allocation.carry_over) == (lag, carry_over)


@pytest.mark.parametrize(
    ("budget", "prompts"), [("steps=500", 1024), ("epochs=1", 256), ("max_generated_tokens=1e7", 229)]
)
def test_a_small_budget_is_not_spent_on_a_few_large_batches(budget, prompts):
    with machine("80 GB", 8, "7B") as gpus:
        given = "sampling.max_tokens=4096", f"run.{budget}", "data.heldout=other.jsonl"
        config = drafted(gpus, "vllm", *given).config()
    assert config.allocation.prompts_per_step == prompts


GEMMA_1B = Shape(999_885_952, 26, 1152, 6912, 512, 262_144, True, 4, head_size=256)


def model_of_type(folder, model_type):
    """Return the key of a model whose config.json names this type."""
    model = shutil.copytree(ROOT / "examples" / "arithmetic" / "model", folder / "model")
    settings = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(settings | {"model_type": model_type}))
    return f"model.path={model}"


@pytest.mark.parametrize(
    ("model_type", "head_size", "dtype", "engine"),
    [
        ("llama", 256, "float16", "vllm"),
        ("llama", 512, "float16", "transformers"),
        ("gemma3_text", 128, "float32", "vllm"),
        ("gemma3_text", 256, "float32", "transformers"),
    ],
)
def test_a_t4_gets_a_type_that_the_model_bears_and_an_engine_for_its_heads(
    model_type, head_size, dtype, engine, tmp_path
):
    with machine("T4", 2, GEMMA_1B._replace(head_size=head_size)) as gpus:
        config = drafted(gpus, "vllm", model_of_type(tmp_path, model_type), "learner.lora_rank=8").config()
    assert (config.model.dtype, config.producer.engine) == (dtype, engine)


def test_a_slow_type_on_a_t4_is_explained(tmp_path):
    with machine("T4", 2, GEMMA_1B) as gpus:
        gemma = " ".join(drafted(gpus, "vllm", model_of_type(tmp_path, "gemma3_text")).notes)
        given = " ".join(drafted(gpus, "vllm", "model.dtype=bfloat16").notes)
    assert "the model overflows in float16" in gemma
    assert "head size is 256" in gemma
    assert 'bfloat16 is emulated, which is slow; this GPU computes in "float16"' in given


def test_vllm_is_refused_for_heads_that_its_kernel_cannot_hold(tmp_path):
    given = model_of_type(tmp_path, "gemma3_text"), "producer.engine=vllm"
    with machine("T4", 2, GEMMA_1B) as gpus, pytest.raises(ConfigError, match=r'size is 256.* 128 .*"transformers"'):
        drafted(gpus, "vllm", *given)


@pytest.mark.parametrize(
    ("name", "given", "recomputes"),
    [
        ("80 GB", [], False),
        ("24 GB", [], False),
        ("16 GB", [], True),
        ("80 GB", ["learner.gradient_checkpointing=true"], True),
        ("80 GB", ["learner.offload_activations=true"], True),
        ("24 GB", ["learner.gradient_checkpointing=false"], False),
    ],
)
def test_layers_are_recomputed_only_where_that_is_faster_or_asked_for(name, given, recomputes):
    with machine(name, 1, "0.5B") as gpus:
        config = drafted(gpus, "vllm", "sampling.max_tokens=512", *given).config()
        assert not shortage(config, gpus)
    assert config.learner.gradient_checkpointing == recomputes


@pytest.mark.parametrize(
    ("name", "given", "rank"),
    [("T4", [], 16), ("T4", ["learner.lr=1e-6"], 0), ("T4", ["learner.lora_rank=0"], 0), ("24 GB", [], 0)],
)
def test_an_adapter_is_trained_where_all_weights_would_crowd_out_the_engine(name, given, rank):
    with machine(name, 1, "0.5B") as gpus:
        assert drafted(gpus, "vllm", "sampling.max_tokens=512", *given).config().learner.lora_rank == rank


def test_a_run_that_is_short_of_memory_recomputes_its_layers():
    with machine("24 GB", 2, "1.5B", gib=24) as gpus:
        gpus[0] = CARDS["16 GB"][0]
        draft = drafted(gpus, "vllm", "learner.ranks=1", "learner.lora_rank=0", "learner.lr=1e-6")
    assert "memory is short" in " ".join(draft.notes)
    assert draft.config().learner.gradient_checkpointing


def test_a_small_model_on_eight_fast_gpus_gets_engines_for_the_time_of_their_hosts(monkeypatch):
    def engines():
        with machine("80 GB", 8, "0.5B") as gpus:
            return drafted(gpus, "vllm", "sampling.max_tokens=512").config().run.producers

    with_host = engines()
    monkeypatch.setattr(rates, "HOST_TOKEN_S", 0.0)
    assert with_host >= 5 > engines()


def test_rollouts_that_are_left_out_need_no_gpus_for_training():
    with machine("80 GB", 8, "7B") as gpus:
        subsampled = drafted(gpus, "vllm").config()
        whole = drafted(gpus, "vllm", "allocation.options.training_cost=0").config()
    assert subsampled.learner.ranks < whole.learner.ranks


def test_a_gpu_that_vllm_is_not_built_for_gets_the_other_engine():
    with machine("T4", 1, "0.5B") as (gpu,):
        assert drafted([gpu._replace(capability=7.0)], "vllm").config().producer.engine == "transformers"


def test_named_and_mixed_gpus_are_fitted_and_what_may_be_tried_is_warned_of():
    with machine("24 GB", 2, "1.5B", gib=24) as gpus:
        gpus[0] = CARDS["16 GB"][0]
        draft = drafted(gpus, "vllm", "learner.device=cuda:1", "producer.device=cuda:0")
        assert [one.gpus for one in place(draft.config(), gpus).values()] == [(gpus[1],), (gpus[0],)]
        assert draft.notes[0].startswith("For 1 x RTX 4080 (16 GiB) and 1 x L4 (22 GiB)")
        assert not shortage(draft.config(), gpus)
        (note,) = drafted(gpus, "vllm", "learner.ranks=1", "learner.lora_rank=0", "learner.lr=1e-6").notes
        assert re.search("memory is short: the learner needs .* on GPU 0; .*it fits with", note)


@pytest.mark.parametrize(
    ("name", "option", "said"),
    [
        ("16 GB", "enforce_eager=true", "fits with .*tensor_parallel_size = 2"),
        ("24 GB", "gpu_memory_utilization=0.3", "fits with .*gpu_memory_utilization = 0.92"),
        ("80 GB", "tensor_parallel_size=3", "a divisor of the model's 28 attention heads"),
    ],
)
def test_a_refusal_looks_at_the_options_of_vllm(name, option, said, monkeypatch):
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with machine(name, 4, "7B") as gpus, pytest.raises(ConfigError, match=said):
        drafted(gpus, "vllm", f"producer.engine_options.{option}")


def test_given_keys_stay_and_the_others_make_room():
    with machine("24 GB", 1, "1.5B", gib=64) as gpus:
        config = drafted(gpus, "vllm", "learner.lora_rank=0", "producer.slots=200").config()
    assert (config.learner.lora_rank, config.producer.slots, config.learner.offload_state) == (0, 200, True)
    with machine("80 GB", 8, "1.5B") as gpus:
        assert drafted(gpus, "vllm", "learner.ranks=6").config().run.producers == 2
        assert drafted(gpus, "vllm", "run.producers=1").config().learner.ranks == 7
    with machine("24 GB", 1, "1.5B") as gpus, pytest.raises(ConfigError, match=r"fits with .*lora_rank = 16"):
        drafted(gpus, "vllm", "learner.lora_rank=0", "learner.optimizer=adamw")


@pytest.mark.parametrize(
    ("name", "size", "given", "cause"),
    [
        ("T4", "0.5B", ["learner.lora_rank=8"], 'vLLM has no model.dtype = "bfloat16"'),
        ("16 GB", "0.5B", [], "too small for its processes"),
        ("16 GB", "0.5B", ["producer.engine=transformers"], "too small for its processes"),
        ("24 GB", "1.5B", [], "the learner needs"),
        ("24 GB", "1.5B", ["learner.offload_state=true"], "of main memory"),
        ("24 GB", "1.5B", ["sampling.max_tokens=120000"], "sampling.max_tokens = "),
        ("40 GB", "1.5B", ["learner.attention=eager"], "the learner needs"),
    ],
)
def test_the_advice_of_a_refusal_fits(name, size, given, cause):
    with machine(name, 1, size) as gpus:
        with pytest.raises(ConfigError, match=cause) as refusal:
            place(example("math-1.5b-1x80gb", *given), gpus)
        assert place(example("math-1.5b-1x80gb", *given, *advised(refusal.value)), gpus)


@pytest.mark.parametrize(("name", "size"), [("math-1.5b-8x80gb", "1.5B"), ("math-7b-8x80gb", "7B")])
def test_the_examples_use_all_gpus_in_a_division_near_the_best(name, size):
    config = example(name)
    with machine("80 GB", 8, size) as gpus:
        places = place(config, gpus)
    assert sorted(gpu for one in places.values() for gpu in one.gpus) == gpus
    times = {ranks: seconds(config, size, gpus[0], ranks, 8 - ranks) for ranks in range(1, 8)}
    assert times[len(places["learner"].gpus)] <= 1.15 * min(times.values()), times
    text = (ROOT / "examples" / f"qwen2.5-{name}.toml").read_text()
    assert re.findall(r"LEARNER_GPUS=(\d)", text) == [str(len(places["learner"].gpus))]


@pytest.mark.parametrize(
    ("training", "generation", "verification", "ranks"), [(60, 5, 0, 7), (5, 60, 0, 1), (20, 20, 0, 0), (60, 5, 55, 0)]
)
def test_measured_times_decide_which_division_is_advised(training, generation, verification, ranks):
    config = example("math-1.5b-8x80gb", "run.producers=4")
    measured = {"training": training, "generation": generation, "verification": verification}
    with machine("80 GB", 8, "1.5B") as gpus:
        advice = division_advice(config, place(config, gpus), gpus, measured)
    assert advised(advice) == ([f"run.producers={8 - ranks}", f"learner.ranks={ranks}"] if ranks else [""])
