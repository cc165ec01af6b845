"""The timed simulation of benchmarks/speed/long_responses, and the predictions that `gpu_day.sh` prints."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.gpu import summary
from benchmarks.speed.long_responses import schedules
from benchmarks.speed.long_responses.engine import Hardware, Response, TimedEngine
from benchmarks.speed.long_responses.lengths import Lengths
from benchmarks.speed.long_responses.simulation import simulate
from tests.support.described_cards import QWEN, drafted, machine


@pytest.mark.parametrize(("cache", "preemptions", "seconds"), [(100, 0, 2 * 5 + 20), (40, 1, 2 * 5 + 30 + 10)])
def test_a_full_cache_preempts_a_response_and_computes_it_again(cache, preemptions, seconds):
    engine = TimedEngine(Hardware(1, 0, 0, 0.5, 0, 0, 0, 0, 0, cache, 0, 0, prompt=10), 8, "keep")
    engine.waiting += [Response(name, 20, success=True) for name in "ab"]
    assert len(engine.run(1000)) == 2
    assert (engine.load().preemptions, engine.busy_s) == (preemptions, seconds)


def test_the_settings_of_init_keep_simulated_gpus_busier_than_small_batches_with_a_lag_of_one():
    run = replace(schedules.chosen(8, Lengths(16384, "4000", unit=512)), warm_up=4, batches=3)
    small = {schedules.BATCH: 64, schedules.LAG: 1, schedules.CARRY_OVER: False, schedules.SLOTS: 32}
    chosen, plain = simulate(run), simulate(schedules.with_keys(run, small))
    assert chosen.tokens_per_s > 1.5 * plain.tokens_per_s
    assert chosen.of_limit > 0.85


def test_gpu_day_predicts_for_the_measured_lengths_and_prints_both(monkeypatch, tmp_path):
    def plan(tokens):
        steps = [{"seconds": 7.0 * n, "stats": {"response_tokens": tokens}} for n in range(3)]
        return summary.plan_of(tmp_path, {"history": {"steps": steps}, "costs": {"batch_seconds": {"training": 5.0}}})

    with machine("80 GB", 2, "1.5B") as gpus:
        config = drafted(gpus, "vllm").config()
        for name, value in {"load_config": config, "shape_of": QWEN["1.5B"], "visible_gpus": gpus}.items():
            monkeypatch.setattr(summary, name, lambda *_, value=value: value)
        short, long = plan(100), plan(900)
    assert long["planned"]["batch"] > 2 * short["planned"]["batch"]
    assert f"batch 7 / {long['planned']['batch']:.3g}, training 5 / " in summary.times_of(long)
