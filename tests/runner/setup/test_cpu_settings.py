"""What `init` decides for the memory of a run on a CPU."""

import pytest

from gvm_stream.runner.setup.cpu_settings import fit_to_cpu
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.training import decide_training, sharing_tokens
from gvm_stream.stream.sizing.memory_needs import Shape, cache_bytes, cache_rows, engine_bytes, learner_memory

SMOLLM2 = Shape(134_515_008, layers=30, hidden=576, intermediate=1536, keys=384, vocabulary=49_152, tied=True, heads=9)
TOY = Shape(100_000, layers=2, hidden=64, intermediate=128, keys=64, vocabulary=256)


def decided(shape, prompt, response, given=None):
    keys = {"model.path": "model", "data.train": "rows.jsonl", "producer.engine": "transformers"}
    keys |= {"data.max_prompt_tokens": prompt, "sampling.max_tokens": response}
    draft = Draft("run.toml", keys | (given or {}))
    decide_training(draft, range(0, 2**32, 2**22), tiny=False, gpu=False)
    fit_to_cpu(draft, shape)
    return draft.config()


@pytest.mark.parametrize(("prompt", "response"), [(64, 48), (256, 512), (2048, 48), (64, 4096)])
def test_learner_and_engine_of_smollm2_are_each_planned_below_5_gb(prompt, response):
    config = decided(SMOLLM2, prompt, response)
    assert learner_memory(config, SMOLLM2).total < 5e9
    assert engine_bytes(config, SMOLLM2) + cache_bytes(config, SMOLLM2, cache_rows(config) * config.max_length) < 4e9
    assert config.learner.micro_batch_tokens >= sharing_tokens(config)


def test_short_rows_recompute_nothing_and_keep_all_slots():
    config = decided(SMOLLM2, 256, 512)
    assert (config.learner.recompute_above_tokens, config.producer.slots) == (0, 64)


def test_a_toy_keeps_its_long_passes():
    assert decided(TOY, 64, 48).learner.micro_batch_tokens == 2048


def test_given_values_are_final():
    given = {"learner.micro_batch_tokens": 9000, "learner.recompute_above_tokens": 0, "producer.slots": 99}
    config = decided(SMOLLM2, 2048, 48, given)
    assert (config.learner.micro_batch_tokens, config.learner.recompute_above_tokens) == (9000, 0)
    assert config.producer.slots == 99
