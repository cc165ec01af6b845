"""The cheap form of a full run: the learner and the transformers engine in this process, without the stream."""

from __future__ import annotations

from contextlib import closing, suppress
from functools import cache
from itertools import combinations
from pathlib import Path

import torch
from msgspec.structs import replace

from gvm_stream.commands.eval_weights import as_whole_model
from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.learner.checkpoints.save_and_load import complete_checkpoints
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.loop import Learner
from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.producers.engine_thread import difference_from
from gvm_stream.producers.main import prepare_engine
from gvm_stream.producers.self_test import self_test
from gvm_stream.runner.preflight import preflight
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol.image_client import run_images
from tests.support import training as small
from tests.support.matrix.full_run import AGREEMENT, assert_readable
from tests.support.matrix.rows import Row, write_config
from tests.support.scripted_feed import Killed, ScriptedFeed

STEPS = 4


def distinct(rows: list[Row]) -> list[Row]:
    """Return few rows that have every feature, every family with each type and with and without LoRA, and every pair of
    the learner's other settings. Engines, ranks, policies and rewards have no part in a short run."""

    def covered(row: Row) -> set:
        settings = [(key, getattr(row, key)) for key in ("dtype", "weights", "teacher", "optimizer", "average")]
        pairs = combinations(settings, 2) if row.extra == "none" else settings
        return {*pairs, (row.family, row.dtype), (row.family, row.weights == "full"), row.extra, row.source}

    left, chosen = set().union(*map(covered, rows)), []
    while left:
        chosen.append(max(rows, key=lambda row: len(covered(row) & left)))
        left -= covered(chosen[-1])
    return chosen


def short_config(row: Row, folder: Path, *overrides: str) -> Config:
    file = write_config(row._replace(engine="transformers"), folder)
    short = [f"run.steps={STEPS}", "learner.checkpoint_every=2", "learner.max_logprob_mismatch=100"]
    return load_config(file, [*short, *overrides])


@cache
def _groups() -> tuple:
    return tuple(small.good_and_bad(small.make_model(), step) for step in range(STEPS))


def train(config: Config, **script) -> ScriptedFeed:
    """Run a learner from its newest checkpoint, to the end or until the script kills it."""
    groups = list(_groups())
    if config.run.methods:  # ReMax, whose greedy responses were wrong
        groups = [replace(g, rollouts=tuple(replace(r, answers=(0.0,)) for r in g.rollouts)) for g in groups]
    if images := run_images(config):
        prompt = groups[0].prompt_tokens + images.tokens(PROBE).tobytes() + groups[0].prompt_tokens
        groups = [replace(group, prompt_tokens=prompt) for group in groups]
    feed = ScriptedFeed(groups, **script)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    checkpoints = complete_checkpoints(Path(config.run.dir) / "checkpoints")
    settled = script.get("settled", 0)
    learner = Learner(config, feed.shared(), Metrics("learner"), lambda *_: None, checkpoints, settled, Ranks())
    with closing(learner), suppress(Killed):
        learner.run()
    return feed


def train_resume_reload(row: Row, folder: Path, config: Config) -> Path:
    """Return the last checkpoint."""
    preflight(config)
    before = train(config, dies_at=3)
    after = train(config, next_step=2, settled=3)
    assert after.published[0].weights.checksum == before.published[-1].weights.checksum
    last = after.published[-1].weights
    engine = prepare_engine(config, "test")[0]()
    engine.load_weights(Path(last.path), last.version)
    assert difference_from(last.canary, engine) < AGREEMENT[row.dtype] / 5
    self_test(
        engine,
        Path(last.path),
        model_path=config.model.source,
        dtype=row.dtype,
        max_length=72,
        images=run_images(config),
        quantization=config.model.quantized,
    )
    checkpoint = folder / "run" / "checkpoints" / f"step-{STEPS:06d}"
    with as_whole_model(config, checkpoint) as whole:
        assert difference_from(last.canary, prepare_engine(whole, "test")[0]()) < AGREEMENT[row.dtype]
    assert_readable(row, folder, checkpoint)
    return checkpoint
