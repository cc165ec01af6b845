"""The figures of the race on a GPU, from made-up runs."""

from benchmarks.gpu.race.table import learning, timing
from benchmarks.gpu.race.trial import Batch, pace


def line(arm, task="coin", keys=None, **figures):
    return {"arm": arm, "task": task, "model": "0.5b", "keys": keys or {}, **figures}


def test_the_pace_leaves_out_the_first_third():
    times = [150, 170, 180, 181, 182, 183]
    found = pace([Batch(time, 12_800 * n, 128 * n) for n, time in enumerate(times, 1)], started=100)
    assert (found["first_batch_s"], found["s_per_256"], found["length"]) == (50, 2, 100)


def test_we_are_compared_with_the_fastest_trl_and_the_sum_of_the_floors():
    ours = {"s_per_256": 2, "first_batch_s": 60, "batches": 10, "rollouts": 1280, "learner": {"computed_tokens": 2e4}}
    lines = [line("trl", s_per_256=seconds, first_batch_s=80) for seconds in (5, 4)] + [line("train", **ours)]
    assert [*timing(lines)][-1] == "| 0.5b | train | 2 | 0.5 |  | 60 | 0.75 |"
    lines += [line("engine", queue_256=1.1), line("learner", tokens_per_s=1e5, update_s=0.1)]
    assert [*timing(lines)][-1] == "| 0.5b | train | 2 | 0.5 | 1.25 | 60 | 0.75 |"


def test_the_time_to_an_accuracy_is_that_of_the_first_evaluation_that_has_it():
    def run(arm, *points, **keys):
        return line(arm, "problems", keys, greedy=[{"seconds": at, "accuracy": accuracy} for at, accuracy in points])

    trl = [run("trl", (200, accuracy), learning_rate=rate) for rate, accuracy in ((1, 0.1), (2, 0.3), (2, 0.2))]
    assert "in 0.40 of its time" in [*learning([*trl, run("train", (0, 0.1), (80, 0.26), (160, 0.4))])][-1]
    assert "do not reach" in [*learning([*trl, run("train", (0, 0.1), (80, 0.24))])][-1]
