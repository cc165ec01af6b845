import json

import pytest
from msgspec import inspect as types

import gvm_stream
from gvm_stream.config import Config
from gvm_stream.config.file import load_config, written
from gvm_stream.config.sizes import LARGEST
from gvm_stream.errors import ConfigError
from tests.support.classifiers import BASE

SIZE_NOTHING = """
    run.seed run.steps run.restarts run.rollouts_mib data.solution_starts data.reasoning_gym.seed
    environment.max_tool_calling_iterations allocation.readmit_versions allocation.max_attempts
    verifier.code.tests_kib verifier.http.retries verifier.recycle_after verifier.reward_model.batch_tokens
    learner.warmup_steps learner.measure_every learner.micro_batch_tokens learner.checkpoint_every
    learner.keep_checkpoints learner.keep_every learner.max_skipped eval.prompts eval.every_steps
    learner.recompute_above_tokens
"""
"""Seeds, counts of events, and caps on what is there anyway."""
BELOW_OTHER_KEYS = "allocation.min_rollouts allocation.keep verifier.overlong.buffer_tokens learner.publish_every"


@pytest.fixture
def file(tmp_path):
    (tmp_path / "run.toml").write_text('[model]\npath = "m"\n[data]\ntrain = "t"\n')
    return tmp_path / "run.toml"


def unbounded(kind, key=""):
    """Yield the keys that take any large whole number."""
    if isinstance(kind, types.IntType) and kind.le is None:
        yield key
    for field in getattr(kind, "fields", ()):
        yield from unbounded(field.type, f"{key}.{field.name}".lstrip("."))
    for inner in [kind.type] if isinstance(kind, types.Metadata) else getattr(kind, "types", ()):
        yield from unbounded(inner, key)


def test_every_whole_number_has_a_limit_or_sizes_nothing():
    without_limit = set(unbounded(types.type_info(Config))) - LARGEST.keys()
    assert without_limit == {*SIZE_NOTHING.split(), *BELOW_OTHER_KEYS.split()}


@pytest.mark.parametrize("key", LARGEST)
def test_a_huge_size_is_refused_with_its_key_value_place_and_limit(key, file):
    with pytest.raises(ConfigError) as refusal:
        load_config(file, [f"{key}={10**12}"])
    assert str(refusal.value).startswith(f"{key} = {10**12} on the command line")
    assert str(refusal.value).endswith(f"expected at most {LARGEST[key]:,}")


def test_a_batch_is_limited_as_a_whole(file):
    sizes = {"allocation.rollouts_per_prompt": 32, "allocation.prompts_per_step": 65_536}
    assert load_config(file, sizes).allocation.prompts_per_step == 65_536
    with pytest.raises(ConfigError, match="makes batches of 32,000,000 rollouts; expected at most 10,000,000"):
        load_config(file, sizes | {"allocation.prompts_per_step": 1_000_000})


def test_train_refuses_a_huge_size_before_it_writes_anything(tmp_path):
    rows = [{"prompt": f"{number}+1=", "answer": str(number + 1)} for number in range(64)]
    with pytest.raises(ConfigError, match=r"eval\.samples = 1000000000000 .*expected at most"):
        gvm_stream.train(BASE, rows, output_dir=tmp_path / "run", config={"eval.samples": 10**12})
    assert not (tmp_path / "run").exists()


def test_a_stored_run_opens_with_a_size_above_the_limit_but_gets_no_new_one(file):
    stored = json.loads(written(load_config(file)))
    stored["producer"]["slots"] = 10**9
    file.with_name("config.json").write_text(json.dumps(stored))
    assert load_config(file.parent).producer.slots == 10**9
    with pytest.raises(ConfigError, match=r"eval\.samples"):
        load_config(file.parent, {"eval.samples": 10**12})
