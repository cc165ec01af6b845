"""`gvm-stream compare`: its statistics, its arms, what it says when it cannot tell, and its page in a real browser."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rows import EvalRow, SetRow
from gvm_stream.commands.cli import main
from gvm_stream.commands.compare import comparison, tables
from gvm_stream.commands.compare.conclusions import conclusions
from gvm_stream.commands.compare.curves import LearningCurve, cost_ratio
from gvm_stream.commands.compare.intervals import mean_interval, ratio_interval, t_quantile
from gvm_stream.commands.compare.runs import read_runs
from gvm_stream.config.dotted_keys import dotted, nested
from gvm_stream.tasks.data.prompt_store import save_prompt_set
from tests.support.browser import check_looks
from tests.support.report_samples import CONFIG, report, step_row
from tests.support.scripted_peers import prompt_set

RISING = (0.2, 0.4, 0.6, 0.8)
GRPO = {"learner.advantage": "grpo"}
UNIFORM = {"allocation.policy": "uniform"}
GREEDY_CURVE = {"eval.temperature": 0}
AT_EQUAL_TOKENS, AT_EQUAL_TIME = (f"Is arm 2 better than arm 1 at equal {cost}?" for cost in ("tokens", "time"))
FEWER_TOKENS, LESS_TIME = (f"Does arm 2 need {less} than arm 1?" for less in ("fewer tokens", "less time"))
Compare = Callable[..., Any]


def run_in(
    folder: Path,
    tokens: int = 1000,
    keys: dict[str, Any] | None = None,
    accuracies: tuple[float, ...] = RISING,
    greedy: tuple[float, float] | None = None,
    trained: int = 0,
    seconds: float = 10.0,
    start_s: float = 0.0,
    fault: str = "messages_refused",
    **changes: Any,
) -> Path:
    """A run with these generated `tokens`, `trained` ones and `seconds` from one evaluation to the next."""
    rows = [
        EvalRow(
            i,
            i,
            a,
            0.01,
            300,
            start_s + seconds * i,
            (tokens + 50) * i,
            50 * i,
            {"1": a, "2": a + 0.05, "4": a + 0.1},
            reward=a,
        )
        for i, a in enumerate(accuracies)
    ]
    for end, accuracy in zip((0, -1), greedy or (), strict=False):
        rows[end] = msgspec.structs.replace(rows[end], greedy=SetRow(accuracy, 0.01, 300, {}, {}, accuracy))
    steps = [step_row(step, computed_tokens=trained) for step in range(len(rows) - 1)]
    values = dotted(msgspec.to_builtins(CONFIG)) | {"run.dir": str(folder), "data.heldout": "heldout.jsonl"}
    folder.mkdir(parents=True)
    content = report(Record(steps, rows), config=nested(values | (keys or {})), faults={fault: 1}, **changes)
    (folder / "report.json").write_text(json.dumps(content))
    return folder


def arm(stem: Path, *tokens: int, keys: dict[str, Any] | None = None, first_seed: int = 0, **more: Any) -> list[Path]:
    return [
        run_in(stem.with_name(f"{stem.name}-{seed}"), n, {"run.seed": seed, **(keys or {})}, **more)
        for seed, n in enumerate(tokens, first_seed)
    ]


def answers(*runs: Path) -> dict[str, str]:
    return {one.question: one.answer for one in conclusions(comparison.compare(read_runs(runs)[0]))}


@pytest.fixture
def printed(capsys: pytest.CaptureFixture[str]) -> Compare:
    def compare(*arguments: str | Path, status: int = 0) -> str:
        assert main(["compare", *map(str, arguments)]) == status
        out, err = capsys.readouterr()
        assert len(err.splitlines()) == bool(status)
        return err or out

    return compare


@pytest.fixture
def compared(printed: Compare) -> Compare:
    return lambda *arguments: json.loads(printed(*arguments, "--json"))


# --- statistics ---


def test_quantiles_are_those_of_the_tables() -> None:
    assert [t_quantile(n) for n in (1, 2, 4, 9, 30, 1000)] == [12.706, 4.303, 2.776, 2.262, 2.042, 1.962]


def test_a_mean_has_an_interval_from_two_values_on() -> None:
    assert mean_interval([3]) == {"mean": 3, "half_width": None}
    assert mean_interval([1, 2, 3]) == {"mean": 2, "half_width": pytest.approx(4.303 / math.sqrt(3))}


def test_intervals_of_accuracies_stay_in_the_possible_range(tmp_path: Path) -> None:
    runs = arm(tmp_path / "a", 1000) + arm(tmp_path / "a", 3000, first_seed=1, accuracies=(0.2, 0.4, 0.6, 0.85))
    _, end = tables.results(comparison.compare(read_runs(runs)[0]))
    assert "0.825 (0.507 to 1.000)" in end.rows[0]


@pytest.mark.parametrize(
    ("accuracies", "keys", "answer"),
    [(RISING, {}, "Yes"), ((0.2, 0.8), {}, "Cannot be told"), (RISING, {"run.seed": 0}, "Cannot be told")],
)
def test_a_saving_takes_two_seeds_and_an_evaluation_on_the_way(
    tmp_path: Path, accuracies: tuple[float, ...], keys: dict[str, int], answer: str
) -> None:
    runs = arm(tmp_path / "a", 2000, 2010, keys=keys, accuracies=accuracies)
    runs += arm(tmp_path / "b", 1000, 1000, keys=keys | GRPO, accuracies=accuracies)
    assert answers(*runs)[FEWER_TOKENS] == answer


def test_a_run_with_other_held_out_prompts_does_not_move_the_target(tmp_path: Path, compared: Compare) -> None:
    first, other = run_in(tmp_path / "a"), run_in(tmp_path / "b", 1000, {"data.heldout": "b.jsonl"}, (0.1, 0.3))
    assert compared(first, other)["target_accuracy"] == compared(first)["target_accuracy"]


def test_pairing_takes_out_what_seeds_have_in_common() -> None:
    above, below = [2 * math.e**i for i in range(3)], [math.e**i for i in range(3)]
    assert ratio_interval(above, below, paired=True)["interval"] == pytest.approx([2, 2])
    half = 2.776 * math.sqrt(2 / 3)  # four degrees of freedom
    expected = [2 * math.exp(-half), 2 * math.exp(half)]
    assert ratio_interval(above, below, paired=False)["interval"] == pytest.approx(expected)


def test_a_lucky_evaluation_does_not_reach_the_target() -> None:
    curve = LearningCurve([0, 10, 20, 30], [0.2, 0.7, 0.3, 0.8], [1, 1, 3, 1])
    assert curve.monotone() == pytest.approx([0.2, 0.4, 0.4, 0.8])
    assert [curve.cost_to(target) for target in (0.1, 0.6, 0.9)] == [0, 30, None]
    assert cost_ratio({0: curve}, {0: curve}, 0.1) is None


# --- arms and their costs ---


def test_runs_that_differ_in_seed_and_place_are_one_arm(tmp_path: Path, compared: Compare) -> None:
    place = {"run.seed": 1, "stream.address": "tcp://127.0.0.1:1", "metrics.port": 0, "learner.device": "cuda:1"}
    runs = [
        run_in(tmp_path / "a-0", keys={"learner.device": "cuda:0"}),
        run_in(tmp_path / "b", keys={"learner.device": "cuda", "allocation.options": {"unbiased": True}}),
        run_in(tmp_path / "a-1", keys=place) / "report.json",
    ]
    found = compared(*runs, runs[0] / "report.json")
    assert [(one["name"], len(one["runs"])) for one in found["arms"]] == [("a-*", 2), ("b", 1)]
    assert found["differing_keys"] == {"allocation.options": [{}, {"unbiased": True}]}


def test_the_folder_of_a_comparison_stands_for_its_finished_runs_with_the_control_first(tmp_path: Path) -> None:
    for seed in (0, 1):
        run_in(tmp_path / f"allocation-{seed}", keys={"run.seed": seed})
        run_in(tmp_path / f"control-{seed}", keys={"run.seed": seed, **UNIFORM})
    (tmp_path / "control-2").mkdir()
    (tmp_path / "control-2" / "config.json").touch()
    run_in(tmp_path / "allocation-2", keys={"run.seed": 2}, accuracies=RISING[:2], outcome="interrupted")
    (tmp_path / "comparison.html").touch()
    runs, left_out = read_runs([tmp_path])
    assert [run.name for run in runs] == ["control-0", "control-1", "allocation-0", "allocation-1"]
    assert [sentence.split(":")[0] for sentence in left_out] == ["control-2 is left out", "allocation-2 is left out"]


def test_tokens_and_time_to_an_accuracy_with_their_ratios(tmp_path: Path, compared: Compare) -> None:
    runs = *arm(tmp_path / "a", 1800, 2000, 2200), *reversed(arm(tmp_path / "b", 900, 1000, 1100, keys=GRPO))
    first, second = compared(*runs, "--accuracy", "0.5")["arms"]
    assert first["tokens_to_target"]["runs"] == pytest.approx([3600, 4000, 4400])
    assert first["tokens_to_target"]["mean"] == pytest.approx({"mean": 4000, "half_width": 4.303 * 400 / 3**0.5})
    assert first["tokens_to_target"]["ratio"] is None
    assert second["tokens_to_target"]["ratio"]["interval"] == pytest.approx([2, 2])
    assert second["seconds_to_target"]["mean"]["mean"] == pytest.approx(20)
    assert second["seconds_to_target"]["ratio"]["times"] == pytest.approx(1)
    assert second["pass_at_k"]["4"]["mean"] == pytest.approx(0.9)
    assert (
        second["accuracy_at_equal_seconds"]["mean"] == first["accuracy_at_equal_seconds"]["mean"] == pytest.approx(0.8)
    )


@pytest.mark.parametrize(
    ("tokens", "first_seed", "answer"),
    [
        ((500, 510, 490), 0, "Yes. To reach the target accuracy, arm 1 needs 2.00 ("),
        ((500, 510), 7, "Yes"),
        ((2000, 2010, 1990), 0, "No, it needs more"),
        ((700, 1300, 900), 0, "No saving is shown"),
        ((100,), 0, "Cannot be told. To reach the target accuracy, arm 1 needs 10.00 times"),
    ],
)
def test_an_arm_is_better_only_where_the_interval_says_so(
    tokens: tuple[int, ...], first_seed: int, answer: str, tmp_path: Path, printed: Compare
) -> None:
    text = printed(
        *arm(tmp_path / "a", 1000, 1010, 990), *arm(tmp_path / "b", *tokens, keys=GRPO, first_seed=first_seed)
    )
    assert f"{FEWER_TOKENS} {answer}" in " ".join(text.split())
    assert ("Arm 2 has one seed" in text) == (len(tokens) == 1)


def test_the_default_target_is_near_what_all_finished_runs_that_learned_reach(
    tmp_path: Path, compared: Compare
) -> None:
    found = compared(
        run_in(tmp_path / "best"),
        run_in(tmp_path / "budget", keys={"run.steps": 9}, accuracies=(0.2, 0.5, 0.7), steps=1000),
        run_in(tmp_path / "flat", keys=GRPO, accuracies=(0.2, 0.21)),
        run_in(tmp_path / "short", keys={"run.seed": 1}, accuracies=(0.2, 0.3), outcome="interrupted"),
    )
    assert found["target_accuracy"] == 0.65
    assert found["arms"][0]["tokens_to_target"]["mean"] is None
    notes = " ".join(found["notes"])
    assert "Arm 1 never reaches the target in 1 of its 2 runs. " in notes
    assert notes.endswith("Arm 3 never reaches the target.")
    assert re.findall(r"(\w+) ended after", notes) == ["short"]


def test_a_baseline_that_never_gets_there_gives_a_lower_bound(tmp_path: Path, printed: Compare) -> None:
    runs = *arm(tmp_path / "a", 1000, 1000, accuracies=(0.2, 0.3)), *arm(tmp_path / "b", 1000, 1000, keys=GRPO)
    text = printed(*runs, "--accuracy=0.6")
    assert re.search(r"1: a-\* +not reached", text)
    assert "≥ 0.50 (0.50 to 0.50)" in text
    assert "Cannot be told. To reach the target accuracy, arm 1 needs at least 0.50" in text


def test_no_gain_a_target_below_the_start_and_a_repeated_seed_are_reported(tmp_path: Path, printed: Compare) -> None:
    runs = [run_in(tmp_path / name, accuracies=(0.3, 0.3)) for name in "ab"]
    text = printed(*runs, "--html", tmp_path / "page.html")
    assert "There is no target" in text
    assert "repeats a seed" in text
    assert "is at the target before training" in printed(*runs, "--accuracy=0.1")


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"data.heldout": "other.jsonl"}, "other held-out prompts (data.heldout)"),
        ({"eval.prompts": 7}, "other held-out prompts (eval.prompts)"),
        ({"verifier.math.first_box": True}, "another verifier (verifier.math.first_box)"),
        ({"eval.temperature": 0}, "other sampling (eval.temperature)"),
        ({"eval.top_p": 0.9, "eval.max_tokens": 9}, "other sampling (eval.top_p, eval.max_tokens)"),
        ({"sampling.temperature": 0.7}, "other sampling (eval.temperature)"),
        ({"sampling.temperature": 0.7, "eval.temperature": 1}, None),
        ({"data.train": "more.jsonl", "verifier.workers": 9, "verifier.overlong.mode": "penalty"}, None),
    ],
)
def test_runs_that_measure_differently_get_no_ratio(
    keys: dict[str, Any], reason: str | None, tmp_path: Path, compared: Compare
) -> None:
    second = compared(run_in(tmp_path / "a"), run_in(tmp_path / "b", keys=keys))["arms"][1]
    assert second["not_comparable"] == ([reason] if reason else [])
    assert (second["tokens_to_target"]["ratio"] is None) == bool(reason)


def test_prompts_that_are_held_out_of_other_training_data_are_others(tmp_path: Path, printed: Compare) -> None:
    runs = (run_in(tmp_path / name, keys={"data.heldout": "", "data.train": name}) for name in "ab")
    assert "Arm 2 is not comparable with arm 1: it was evaluated with other held-out prompts" in printed(*runs)


# --- contents ---

CHECKSUMS = dict.fromkeys(
    ("model", "tokenizer", "chat_template", "training_rows", "training_tokens", "heldout_rows", "heldout_tokens"), "1"
)


def with_checksums(run: Path, **changed: str) -> Path:
    file = run / "report.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"checksums": CHECKSUMS | changed}))
    return run


@pytest.mark.parametrize(
    ("changed", "comparable"),
    [
        (["training_rows"], True),
        (["model"], True),
        (["model", "tokenizer", "heldout_tokens"], True),
        (["heldout_rows"], False),
        (["chat_template"], False),
        (["tokenizer", "heldout_tokens"], False),
    ],
)
def test_other_content_under_the_same_path_is_another_arm(
    changed: list[str], comparable: bool, tmp_path: Path, compared: Compare
) -> None:
    first, second = arm(tmp_path / "a", 1000, 1000)
    found = compared(with_checksums(first), with_checksums(second, **dict.fromkeys(changed, "2")))
    assert found["differing_keys"] == {f"checksum of {name}": ["1", "2"] for name in changed}
    other = found["arms"][1]
    assert (not other["not_comparable"]) == bool(other["leads"]) == bool(other["lead_bounds"]) == comparable


def test_the_same_content_under_other_paths_is_the_same_arm(tmp_path: Path, compared: Compare) -> None:
    moved = dict.fromkeys(("model.path", "data.train", "data.heldout", "data.chat_template"), "elsewhere")
    runs = run_in(tmp_path / "a"), run_in(tmp_path / "b", keys=moved), run_in(tmp_path / "c", keys=moved | GRPO)
    found = compared(*map(with_checksums, runs))
    assert [(len(one["runs"]), one["not_comparable"]) for one in found["arms"]] == [(2, []), (1, [])]


def test_a_run_without_checksums_does_not_join_two_that_differ(tmp_path: Path, compared: Compare) -> None:
    old, first, second = arm(tmp_path / "a", 1000, 1000, 1000)
    found = compared(old, with_checksums(first), with_checksums(second, heldout_rows="2"))
    assert [(len(one["runs"]), bool(one["not_comparable"])) for one in found["arms"]] == [(2, False), (1, True)]
    assert any("no checksums of the data of a-0" in note for note in found["notes"])


def test_earlier_runs_are_compared_by_the_prompts_in_their_folders(tmp_path: Path, compared: Compare) -> None:
    runs, prompts = arm(tmp_path / "a", 1000, 1000, 1000), prompt_set()
    for run, heldout in zip(runs, (prompts.heldout, prompts.heldout, prompts.heldout[1:]), strict=True):
        save_prompt_set(msgspec.structs.replace(prompts, heldout=heldout), run / "prompts.msgpack")
    found = [(len(one["runs"]), one["not_comparable"]) for one in compared(*runs)["arms"]]
    assert found == [(2, []), (1, ["other held-out prompts (their rows differ)"])]


# --- what runs are judged by ---


def test_a_lead_in_sampled_accuracy_alone_is_no_saving(tmp_path: Path, printed: Compare) -> None:
    def runs(folder: Path, **greedy: Any) -> list[Path]:
        slow = arm(folder / "a", 1000, 1010, 990, accuracies=(0.1, 0.2, 0.3, 0.43), **greedy)
        return slow + arm(folder / "b", 1010, 1000, 990, keys=GRPO, accuracies=(0.1, 0.45, 0.5, 0.57), **greedy)

    sampled, both = runs(tmp_path / "sampled"), runs(tmp_path / "both", greedy=(0.18, 0.57))
    assert answers(*sampled)[FEWER_TOKENS] == answers(*sampled)[AT_EQUAL_TOKENS] == "Yes"
    assert "Without greedy evaluations, all runs are judged by sampled accuracy" in " ".join(printed(*sampled).split())
    assert set(answers(*both).values()) == {"No lead is shown", "No saving is shown"}
    assert "To a held-out greedy accuracy of 0.53" in printed(*both)


@pytest.mark.parametrize("fault", ["allocator_restarts", "learners_lost", "producers_lost"])
def test_an_arm_with_a_restart_can_be_called_faster_but_not_slower(tmp_path: Path, fault: str) -> None:
    def verdicts(name: str, slow: dict[str, str], fast: dict[str, str]) -> list[str]:
        first = arm(tmp_path / name / "a", 2000, 2010, 1990, seconds=20, **slow)
        second = arm(tmp_path / name / "b", 1000, 1010, 990, keys=GRPO, **fast)
        found, reverse = answers(*first, *second), answers(*second, *first)
        return [found[FEWER_TOKENS], found[LESS_TIME], found[AT_EQUAL_TIME], reverse[LESS_TIME]]

    assert verdicts("fast", {}, {"fault": fault}) == ["Yes", "Yes", "Yes", "No, it needs more"]
    assert verdicts("slow", {"fault": fault}, {}) == ["Yes", *3 * ["Cannot be told"]]


def test_a_greedy_curve_compares_with_the_greedy_ends_of_a_sampled_one(tmp_path: Path, compared: Compare) -> None:
    found = compared(run_in(tmp_path / "a", greedy=(0.3, 0.9)), run_in(tmp_path / "b", keys=GREEDY_CURVE))
    assert found["greedy"]
    assert [one["runs"][0]["accuracy"] for one in found["arms"]] == [[0.3, 0.9], [*RISING]]
    assert found["arms"][1]["leads"]["tokens"]["mean"] == pytest.approx(-0.1)


def test_one_run_without_greedy_evaluations_has_all_judged_by_sampling(tmp_path: Path, compared: Compare) -> None:
    found = compared(run_in(tmp_path / "a", greedy=(0.3, 0.9)), run_in(tmp_path / "b", keys=GRPO))
    assert not found["greedy"]
    assert found["arms"][1]["leads"]["tokens"]["mean"] == pytest.approx(0)


def test_greedy_scores_do_not_judge_a_reward_for_variety(tmp_path: Path, compared: Compare) -> None:
    file = run_in(tmp_path / "a", greedy=(0.1, 0.1)) / "report.json"
    content = json.loads(file.read_text())
    change = {"mean": 0.6, "low": 0.5, "high": 0.7}
    content["history"]["evaluations"][-1]["changes"] = {"accuracy": change, "greedy_accuracy": change}
    for grouped in (False, True):
        file.write_text(json.dumps(content | {"judged_in_groups": grouped}))
        assert compared(file)["greedy"] != grouped


def test_generating_less_saves_nothing_if_training_takes_it_back(tmp_path: Path, compared: Compare) -> None:
    first = arm(tmp_path / "a", 1000, 1010, trained=200)
    second = arm(tmp_path / "b", 500, 505, keys=GRPO, trained=1900)
    assert answers(*first, *second)[FEWER_TOKENS] == "No, it needs more"
    assert compared(*first, *second)["arms"][1]["runs"][0]["tokens"] == [0, 2400, 4800, 7200]
    older = compared(*arm(tmp_path / "older", 1000), *second)
    assert older["arms"][1]["runs"][0]["tokens"] == [0, 500, 1000, 1500]
    assert any("older-0: The report has no trained tokens" in note for note in older["notes"])


def test_tokens_and_time_have_their_own_verdicts_and_the_start_does_not_count(tmp_path: Path) -> None:
    runs = arm(tmp_path / "a", 2000, 2010, start_s=500) + arm(tmp_path / "b", 1000, 1000, keys=GRPO, seconds=20)
    assert answers(*runs) == {
        AT_EQUAL_TOKENS: "Yes",
        AT_EQUAL_TIME: "No, it is worse",
        FEWER_TOKENS: "Yes",
        LESS_TIME: "No, it needs more",
    }


@pytest.mark.parametrize(("first_seed", "answer"), [(0, "Yes"), (7, "No lead is shown")])
def test_a_lead_is_paired_by_seed(first_seed: int, answer: str, tmp_path: Path) -> None:
    ends = list(enumerate((0.5, 0.6, 0.7)))
    runs = [run_in(tmp_path / f"a{seed}", 1000, {"run.seed": seed}, (0.2, end)) for seed, end in ends]
    for seed, end in reversed(ends):
        keys = GRPO | {"run.seed": first_seed + seed}
        runs.append(run_in(tmp_path / f"b{seed}", 1000, keys, (0.2, end + 0.05 + seed / 1000)))
    assert answers(*runs)[AT_EQUAL_TOKENS] == answer


def test_a_straight_line_through_a_longer_run_gives_no_lead(tmp_path: Path) -> None:
    runs = arm(tmp_path / "a", 2000, 2010, greedy=(0.2, 0.8))
    runs += arm(tmp_path / "b", 1000, 1000, keys=GRPO, greedy=(0.2, 0.8))
    assert answers(*runs)[AT_EQUAL_TOKENS] == answers(*runs)[FEWER_TOKENS] == "Cannot be told"


def test_one_seed_gives_no_verdict(tmp_path: Path, printed: Compare) -> None:
    runs = run_in(tmp_path / "a", 3000, seconds=30), run_in(tmp_path / "b", keys=GRPO)
    assert [*answers(*runs).values()] == ["Cannot be told"] * 4
    assert "3.00 (one seed)" in printed(*runs)


@pytest.mark.parametrize("keys", [{}, {"learner.mini_batches": 4}, {"allocation.max_lag": 3}])
def test_a_note_names_what_differs_beside_the_allocation(
    keys: dict[str, int], tmp_path: Path, compared: Compare
) -> None:
    notes = compared(run_in(tmp_path / "a"), run_in(tmp_path / "b", keys=UNIFORM | GRPO | keys))["notes"]
    assert re.findall(r"also differs from arm 1 in (\S+), so this is no test", " ".join(notes)) == [*keys]


# --- reports that are older, unfinished or unusable ---


def test_a_report_with_fewer_keys_joins_the_arm_of_their_defaults(tmp_path: Path, compared: Compare) -> None:
    runs = arm(tmp_path / "a", 1000, 1100)
    old = json.loads((runs[0] / "report.json").read_text())
    del old["config"]["environment"], old["config"]["eval"]["temperature"]
    for row in old["history"]["evaluations"]:
        del row["pass_at_k"], row["reward"], row["sets"]
    (tmp_path / "old.json").write_text(json.dumps(old))
    found = compared(tmp_path / "old.json", runs[1], "--html", tmp_path / "page.html")
    assert [(len(one["runs"]), one["pass_at_k"]) for one in found["arms"]] == [(2, {})]
    assert "In old, from an earlier version, accuracy is the mean reward" in found["notes"][0]


def test_runs_without_a_curve_are_left_out_with_a_sentence(tmp_path: Path, printed: Compare) -> None:
    (tmp_path / "running").mkdir()
    (tmp_path / "running" / "config.json").write_text("{}")
    runs = tmp_path / "running", run_in(tmp_path / "early", accuracies=(0.2, math.nan), outcome="failed")
    text = printed(*runs, run_in(tmp_path / "good"))
    assert "running is left out: it has not ended" in text
    assert "early is left out: it has fewer than two evaluations (failed)" in text
    assert "there is no run to compare: running is left out" in printed(*runs, status=2)


def test_a_run_whose_measure_has_changed_is_left_out(tmp_path: Path, printed: Compare) -> None:
    file = run_in(tmp_path / "changed", accuracies=(0.9, 0.3, 0.4)) / "report.json"
    report = json.loads(file.read_text())
    report["history"]["evaluations"][0]["superseded"] = True
    file.write_text(json.dumps(report))
    assert "changed is left out: its first evaluation" in printed(file.parent, run_in(tmp_path / "good"))


def test_what_cannot_be_used_is_one_sentence(tmp_path: Path, printed: Compare) -> None:
    run = run_in(tmp_path / "a")
    (tmp_path / "bad.json").write_text((run / "report.json").read_text().replace('"accuracy": 0.4', '"accuracy": "x"'))
    for argument, words in (
        (tmp_path / "none", "none does not exist"),
        (tmp_path, "is not the directory of a run"),
        (tmp_path / "a.toml", "is a configuration; expected the directory of a run"),
        (tmp_path / "bad.json", "got `str` - at `$.evaluations[1].accuracy`"),
        ("--accuracy=70", "--accuracy 70 on the command line: expected a share"),
        ("--accuracy=nan", "expected a share"),
        ("--run.seed=1", "has no meaning for runs that are over"),
        ("--seeds=2", "--seeds 2 has no meaning"),
    ):
        assert words in printed(run, argument, status=2)


# --- terminal and page ---

NAME = "<b>[red]\x1b\n"
ESCAPED = r"<b>[red]\u001b\n"


def test_long_names_and_large_numbers_fit_120_columns_and_stay_text(tmp_path: Path, printed: Compare) -> None:
    runs = [
        run
        for i in range(8)
        for run in arm(tmp_path / f"{NAME}{i}{'x' * 150}", 10**11, 2 * 10**11, keys={"model.path": NAME * 50 * i})
    ]
    text = printed(*runs)
    assert max(map(len, text.splitlines())) <= 120
    assert "\x1b" not in text
    assert f"{ESCAPED}7" in text
    assert text.count("450 G ± 1.91 T") == 8


def test_the_terminal_has_the_evaluations_of_each_arm_as_means_over_its_seeds(tmp_path: Path, printed: Compare) -> None:
    text = printed(run_in(tmp_path / "a", 2000, accuracies=(0.2, 0.8)), *arm(tmp_path / "b", 1000, 1500, keys=GRPO))
    _, *rows = text.partition("Accuracy over tokens\n")[2].splitlines()[:3]
    assert [re.findall(r"\S+ at \S+", row) for row in rows] == [
        ["0.200 at 0", "0.800 at 2,000"],
        ["0.200 at 0", "0.400 at 1,250", "0.600 at 2,500", "0.800 at 3,750"],
    ]


@pytest.mark.parametrize("seed", range(5))
def test_every_score_and_cost_is_that_of_an_evaluation(seed: int, tmp_path: Path, printed: Compare) -> None:
    rng = Random(seed)
    curves = [(0.1, *(rng.randint(200, 900) / 1000 for _ in range(rng.randint(1, 8)))) for _ in range(3)]
    runs = [
        run_in(tmp_path / f"r{i}", rng.randint(500, 3000), {"run.steps": 50 + i}, curve, seconds=rng.randint(5, 30))
        for i, curve in enumerate(curves)
    ]
    for one, curve in zip(json.loads(printed(*runs, "--json"))["arms"], curves, strict=True):
        for cost in ("tokens", "seconds"):
            assert one[f"{cost}_to_target"]["runs"][0] in one["runs"][0][cost]
            assert not (found := one[f"accuracy_at_equal_{cost}"]) or found["mean"] in curve
    shown = re.findall(r"\b0\.\d{3}\b", printed(*runs).partition("Accuracy over tokens")[2])
    assert set(map(float, shown)) <= {accuracy for curve in curves for accuracy in curve}


@pytest.mark.parametrize(("slow", "answer"), [((0.2, 0.3, 0.4), "Yes"), ((0.2, 0.3, 0.9), "Cannot be told")])
def test_between_two_evaluations_a_lead_must_hold_against_both(
    slow: tuple[float, ...], answer: str, tmp_path: Path, compared: Compare
) -> None:
    runs = arm(tmp_path / "a", 2000, 2010, accuracies=slow) + arm(tmp_path / "b", 1000, 1000, keys=GRPO)
    first, second = compared(*runs)["arms"]
    assert first["accuracy_at_equal_tokens"] is None
    assert "tokens" not in second["leads"]
    assert answers(*runs)[AT_EQUAL_TOKENS] == answer


def test_rarer_evaluations_make_no_arm_the_costlier(tmp_path: Path) -> None:
    runs = arm(tmp_path / "a", 2000, 2010, accuracies=(0.2, 0.6, 0.8))
    runs += arm(tmp_path / "b", 1000, 1000, keys={"eval.every_steps": 1}, accuracies=(0.2, 0.4, 0.6, 0.8, 0.8))
    assert answers(*runs)[FEWER_TOKENS] == "Cannot be told"


def test_json_has_the_verdicts_that_the_text_has(tmp_path: Path, printed: Compare, compared: Compare) -> None:
    runs = *arm(tmp_path / "a", 1900, 2000, 2100), *arm(tmp_path / "b", 950, 1000, 1050, keys=GRPO)
    verdicts, text = compared(*runs)["verdicts"], " ".join(printed(*runs).split())
    assert {one["question"]: one["answer"] for one in verdicts}[FEWER_TOKENS] == "Yes"
    assert all("{question} {answer}. {text}".format_map(one) in text for one in verdicts)


def test_the_page_opens_offline_with_curves_tables_and_names_as_text(tmp_path: Path, printed: Compare) -> None:
    runs = *arm(tmp_path / NAME, 1900, 2000, 2100), *arm(tmp_path / "b", 950, 1000, 1050, keys={"model.path": NAME})
    short = run_in(tmp_path / "c", keys=GRPO, accuracies=(0.2, 0.3), outcome="interrupted")
    path = tmp_path / "page.html"
    assert printed(*runs, short, "--html", path).endswith(f"written: {path}\n")
    page = path.read_text()
    assert "\x1b" not in page
    assert "<td>2: b-*</td><td>1,000</td><td>0.4 ± 0" in page
    assert "<td>2: b-*</td><td>30</td><td>0.8 ± 0</td>" in page
    assert re.search("<tr><td>4</td>.*<td>0.4</td></tr>", page)
    text = check_looks(path, tmp_path / "profile")
    for words in (f"1: {ESCAPED}-*", "2.00 (2.00 to 2.00)", "not reached", "model.path", "Arm 3 has one seed"):
        assert words in text


def test_runs_from_python_with_their_own_copies_of_the_same_rows_are_comparable(tmp_path: Path, capsys) -> None:
    def run(name: str, rows: str, keys: dict[str, Any]) -> str:
        inputs = tmp_path / name / "inputs"
        own = {"data.heldout": f"{inputs}/heldout-{rows}.jsonl", "verifier.functions": {f"{inputs}/rewards.py:f": 1}}
        return str(run_in(tmp_path / name, keys=own | keys))

    first = run("a", "12", {})
    for other, comparable in ((run("b", "12", GRPO), True), (run("c", "34", GRPO), False)):
        assert main(["compare", first, other]) == 0
        assert ("other held-out prompts" not in " ".join(capsys.readouterr().out.split())) == comparable


def test_a_run_from_python_stays_comparable_when_it_is_resumed_by_a_relative_path(tmp_path: Path, printed) -> None:
    def run(name: str, keys: dict[str, Any]) -> Path:
        return run_in(tmp_path / name, keys={"verifier.functions": {f"{tmp_path}/{name}/inputs/r.py:f": 1}} | keys)

    resumed = run("b", GRPO)
    report = json.loads((resumed / "report.json").read_text())
    report["config"]["run"]["dir"] = "b"
    (resumed / "report.json").write_text(json.dumps(report))
    assert "not comparable" not in printed(run("a", {}), resumed).lower()


def test_first_rows_against_a_sample_of_held_out_prompts_get_a_note(tmp_path: Path, compared: Compare) -> None:
    sampled = [{"reason": "not_evaluated", "split": "heldout", "rows": 100, "text": ""}]
    older, newer = run_in(tmp_path / "older", heldout_sampled=False), run_in(tmp_path / "newer", left_out=sampled)
    assert any("In older, begun by an earlier version" in note for note in compared(older, newer)["notes"])
