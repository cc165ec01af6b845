"""The allocator's process at its start."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from gvm_stream.broker.main import SPOOL, main, prepare
from gvm_stream.errors import ConfigError, StreamError
from gvm_stream.tasks.data.prompt_store import save_prompt_set
from gvm_stream.tasks.data.prompts import PromptSet
from tests.support.chaos import write_config


def test_a_run_that_cannot_continue_keeps_its_configuration(tmp_path: Path) -> None:
    """Whoever has resumed it with another one, or beside the allocator that has it, may try again without."""
    config = write_config(tmp_path, rollouts=256)
    run = Path(config.run.dir)
    (run / SPOOL).parent.mkdir(parents=True)
    (run / SPOOL).write_text("not a spool" * 100)
    (run / "config.json").write_text("as it was")
    with pytest.raises(StreamError, match="is not a database"):
        main(config, resume=True, supervised=False)
    assert (run / "config.json").read_text() == "as it was"


def test_a_run_that_was_not_written_down_is_not_begun_again_as_if_it_went_on(tmp_path: Path) -> None:
    config = write_config(tmp_path, rollouts=256, **{"stream.spool": "false"})
    with pytest.raises(ConfigError, match=r"run cannot be continued: with stream\.spool = false"):
        main(config, resume=True, supervised=False)


@pytest.mark.usefixtures("quick_start")
def test_a_run_that_continues_keeps_its_prompts_unless_it_is_told_of_others(tmp_path: Path) -> None:
    config = write_config(tmp_path, rollouts=256)
    run, rows = Path(config.run.dir), Path(config.data.train)
    prompts = prepare(config, run)
    (run / SPOOL).touch()
    rows.write_text("".join(rows.read_text().splitlines(keepends=True)[:10]))
    assert prepare(config, run) == prompts
    other = msgspec.structs.replace(config, data=msgspec.structs.replace(config.data, duplicates="keep"))
    assert len(prepare(other, run).train) == 10


@pytest.mark.usefixtures("quick_start")
def test_a_run_of_an_earlier_release_keeps_its_first_rows_when_its_prompts_are_prepared_again(tmp_path: Path) -> None:
    config = write_config(tmp_path, rollouts=256)
    run = Path(config.run.dir)
    (run / SPOOL).parent.mkdir(parents=True)
    (run / SPOOL).touch()
    save_prompt_set(PromptSet(train=(), heldout=(), bad_rows=(), end_tokens=()), run / "prompts.msgpack")
    prompts = prepare(config, run)
    assert (len(prompts.train) > 0, prompts.sampled) == (True, False)
