"""The learner's benchmarks run, on a fraction of their work; what they measure is not judged here."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from benchmarks import frontier, gpu_learner, learner, learning, methods, pretrained
from benchmarks.completions import Completed
from benchmarks.real_tasks.race import times_to
from benchmarks.trl_run import unless_truncated
from tests.support import ROOT


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def test_the_gpu_benchmark_runs_on_a_cpu(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    options = "--device cpu --size tiny --rollouts 4 --prompt-tokens 3 --response-tokens 5 --steps 1"
    monkeypatch.setattr("sys.argv", ["benchmark", "--json", *options.split()])
    gpu_learner.main()
    result = json.loads(capsys.readouterr().out)
    for variant in ("plain", "checkpointed"):
        assert min(result[variant][key] for key in ("tokens_per_second", "tflops", "energy_overhead")) > 0
        assert result[variant]["mfu"] is None


def test_trl_gets_no_reward_for_a_truncated_response():
    assert unless_truncated([1, 1, 0.5], [[7, 2], [7, 7], [3]], [2, 3]) == [1, 0, 0.5]


def test_a_collapse_after_the_target_does_not_count_in_a_race():
    runs = {"ours": [[0, 0], [80, 1]], "trl": [[0, 0], [20, 0.5], [40, 0], [60, 0]]}
    found = times_to(0.5, {way: {0: run, 1: run} for way, run in runs.items()})
    assert (found["trl"]["reached"], found["times_faster"]["times"]) == (2, pytest.approx(0.5))


def test_floating_point_operations_by_hand() -> None:
    """Two layers of 4 x 64 x 64 for attention and 3 x 64 x 128 for the MLP, two norms each and one at the end."""
    (row,) = gpu_learner.make_rows(1, 10, 1, 512)
    model = gpu_learner.make_model("tiny", "cpu")
    length, response = row.length, row.logprobs.size
    body = 2 * (4 * 64 * 64 + 3 * 64 * 128 + 2 * 64) + 64
    assert gpu_learner.flops(model, [row]) == 6 * (body * length + 512 * 64 * response + 64 * 2 * length**2)


def test_a_learner_benchmark_without_trl_says_so_and_compares_the_rest(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def here(part: str, name: str, work: Path, steps: int) -> dict[str, Any]:
        completed = msgspec.json.decode(work.read_bytes(), type=list[Completed])
        return learner.measure_part(part, learner.make_model(name), completed, steps)

    monkeypatch.setattr(learner, "in_child", here)
    monkeypatch.setattr(learner, "is_installed", lambda name: name == "accelerate")
    monkeypatch.setattr(
        "sys.argv", ["benchmark", "--json", "--models", "small", "--rounds", "1", "--steps", "1", "--prompts", "4"]
    )
    learner.main()
    printed = capsys.readouterr()
    assert "no comparison with TRL: trl not installed (pip install -e '.[bench-trl]')" in printed.err
    small = json.loads(printed.out)["small"]
    assert small["ratio_to_bare"] == small["tokens_per_second"]["ours"] / small["tokens_per_second"]["bare"]
    assert small["energy_overhead"] > 0
    assert small["noise_overhead"] > -1
    assert "ratio_to_trl" not in small


def test_the_best_micro_batch_of_trl_is_compared_round_by_round() -> None:
    def part(rate: float, memory: float = 1.0) -> dict[str, float]:
        others = dict.fromkeys(
            ("padding_share", "energy_overhead", "noise_overhead", "publish_seconds", "announce_seconds"), 0.1
        )
        return {"tokens_per_second": rate, "memory_mb": memory, **others}

    rounds = [
        {"ours": part(ours), "bare": part(100), "trl-32": part(trl, 4.0), "trl-64": part(other, 2.0)}
        for ours, trl, other in ((80, 20, 10), (90, 30, 10), (40, 40, 50))
    ]
    compared = learner.compare(rounds)
    assert (compared["best_trl"], compared["ratio_to_trl"], compared["memory_ratio_to_trl"]) == ("trl-32", 3.0, 0.25)
    assert compared["ratio_to_bare"] == 0.8


def test_the_table_of_methods_is_replaced_and_says_what_is_certain(tmp_path: Path) -> None:
    def run(accuracy: float) -> dict[str, object]:
        tokens, samples = [0, 100_000, 200_000], [300, 300, 300]
        of = {"tokens": tokens, "accuracy": [0.3, 0.5, accuracy], "samples": samples}
        return of | {"trained_sequences": 1200, "seconds": 40.0}

    runs = {
        "groups": {0: run(0.52), 1: run(0.53)},
        "cures": {0: run(0.62), 1: run(0.63)},
        "mmr1": {0: run(0.50), 1: run(0.60)},
    }
    table = methods.table(methods.compare(runs, 200_000))
    lines = table.splitlines()[2:]
    assert [line.split("`")[1] for line in lines] == ["groups", "cures", "mmr1"]
    assert "| 0 of 2 seeds |" in lines[0]
    assert "| **+0.100 ± 0.000** |" in lines[1]  # the same gain with every seed
    assert "| +0.025 ±" in lines[2]
    assert "| 140 ± " in lines[1]  # thousand tokens: 100 + 100 * (0.55 - 0.5) / (0.625 - 0.5)
    page = tmp_path / "page.md"
    page.write_text(f"before\n{methods.BEGIN}old\n{methods.END}after\n")
    methods.write(table, page)
    methods.write(table, page)
    assert page.read_text() == f"before\n{methods.BEGIN}{table}{methods.END}after\n"


def published(name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((ROOT / "benchmarks" / "results" / f"{name}.json").read_text())
    return found


def runs_of(result: dict[str, Any]) -> dict[str, Any]:
    return {name: row["runs"] for name, row in result["methods"].items()}


def leaves(tree: Any, path: str = "") -> dict[str, Any]:
    if not isinstance(tree, dict | list):
        return {path: tree}
    members = tree.items() if isinstance(tree, dict) else enumerate(tree)
    return {key: leaf for name, member in members for key, leaf in leaves(member, f"{path}/{name}").items()}


def assert_same(computed: dict[str, Any], stored: dict[str, Any]) -> None:
    found, expected = leaves(computed), leaves(stored)
    assert {key: found.get(key, "missing") for key in expected} == pytest.approx(expected)


@pytest.mark.parametrize(
    "name",
    ["frontier", "frontier_ablations", "frontier_letters", "mixture", "mixture_few_hopeless", "selection",
     "selection_rivals"],
)  # fmt: skip
def test_published_costs_of_an_accuracy_follow_from_the_published_curves(name: str) -> None:
    for result in published(name).get("pools", {"": published(name)}).values():
        rows, runs = result["methods"], runs_of(result)
        targets = [float(target) for target in next(iter(rows.values()))["tokens_to"]]
        bases = [base for row in rows.values() for base in row["fewer_than"]]
        computed = frontier.compare(runs, targets, result["equal_tokens"], bases)
        if "seconds_to" in next(iter(rows.values())):
            timed = {
                method: {seed: run | {"tokens": run["seconds_at"]} for seed, run in of.items()}
                for method, of in runs.items()
            }
            for method, row in frontier.compare(timed, targets, 0, bases).items():
                computed[method] |= {"seconds_to": row["tokens_to"], "faster_than": row["fewer_than"]}
        assert_same(computed, rows)


def test_published_accuracies_of_methods_follow_from_the_published_curves() -> None:
    result = published("methods")
    assert_same(methods.compare(runs_of(result), result["equal_tokens"]), result["methods"])
    result = published("pretrained")
    assert_same(pretrained.compare(runs_of(result))["methods"], result["methods"])
    result = published("learning")
    runs = runs_of(result)
    assert_same(learning.compare(runs, list(runs[learning.BASE]))["methods"], result["methods"])


@pytest.mark.stream
def test_the_service_takes_the_longest_rollouts_of_its_benchmark() -> None:
    from benchmarks.service import service

    with service(2, 64 << 10, spool=False, prompts=700) as running:
        assert running.measure(1024)["rollouts_per_second"] > 0
