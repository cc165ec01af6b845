"""The order in which a producer starts."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
import trio

from gvm_stream.config.file import load_config
from gvm_stream.producers import main
from gvm_stream.producers.engine_thread import CLOSE_S
from tests.support.doubles import ScriptedEngine
from tests.support.stream_processes import CONFIG, TIMEOUT_S, overrides


async def test_vllm_starts_before_the_allocator_answers_and_does_not_hold_up_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, may_end, ended = threading.Event(), threading.Event(), threading.Event()

    def make() -> ScriptedEngine:
        began.set()
        may_end.wait(TIMEOUT_S)
        ended.set()
        return ScriptedEngine()

    monkeypatch.setattr(main, "_prepare", lambda *_: (make, str))
    given = overrides(tmp_path, producer__engine="vllm", model__dtype="float32")
    config = load_config(CONFIG, [word.removeprefix("--") for word in given])
    try:
        with trio.fail_after(CLOSE_S / 2) as limit:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(main.produce, config, "early")
                assert await trio.to_thread.run_sync(began.wait, TIMEOUT_S, abandon_on_cancel=True)
                nursery.cancel_scope.cancel()
        assert not limit.cancel_called
        assert not ended.is_set()
    finally:
        may_end.set()
