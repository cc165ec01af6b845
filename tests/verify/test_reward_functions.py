"""Reward functions as they are written for TRL and verl, their sums, and what counts as a success."""

import asyncio
import json
import subprocess
import threading
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from gvm_stream.commands.doctor.commands import checks
from gvm_stream.config import OverlongSection, PatternSection, VerifierSection
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.parts.messages import PartCall
from gvm_stream.verify.python_and_http import called
from gvm_stream.verify.reward_function import row_context
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerdictUnscorable, VerifyItem
from tests.support.stream_processes import CONFIG, ROOT, TIMEOUT_S, overrides, report, started

RIGHT, WRONG = "It is 42", "It is 41"
ROW = {"level": 3, "solution": "42", "data_source": "sums", "extra_info": {"bonus": 2}}
CHAT = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "6*7="}]


def path(function) -> str:
    return f"{__name__}:{getattr(function, '__name__', function)}"


def one(function, **keys) -> VerifierSection:
    return VerifierSection(kind="python", function=path(function), **keys)


def several(functions: dict, **keys) -> VerifierSection:
    return VerifierSection(functions={path(function): weight for function, weight in functions.items()}, **keys)


def item(settings, response, prompt="6*7=", **given) -> VerifyItem:
    columns = row_context(settings, ROW, prompt)
    return VerifyItem(answer="42", response=response, question="6*7=", columns=columns, **given)


def verdict(settings, response, prompt="6*7=", **given):
    return judge(settings, item(settings, response, prompt, **given))


def trl_texts(prompts, completions, answer, level, **kwargs):
    assert (prompts, level, kwargs["solution"]) == (["6*7="], [3], ["42"])
    return [float(text.endswith(gold)) for text, gold in zip(completions, answer, strict=True)]


def trl_conversations(completions, solution, **kwargs):
    return [chat[0]["content"].endswith(gold) for chat, gold in zip(completions, solution, strict=True)]


def trl_ground_truth(completions, ground_truth, **kwargs):
    return [text.endswith(gold) for text, gold in zip(completions, ground_truth, strict=True)]


async def trl_async(completions, answer, **kwargs):
    await asyncio.sleep(0)
    return [text.endswith(gold) for text, gold in zip(completions, answer, strict=True)]


def verl(data_source, solution_str, ground_truth, extra_info=None):
    assert (data_source, extra_info) == ("sums", {"bonus": 2})
    return solution_str.endswith(ground_truth)


def verl_short(solution_str, ground_truth, method="strict", score=1.0):
    return {"score": score * solution_str.endswith(ground_truth), "pred": solution_str[-2:]}


def verl_batched(data_sources, solution_strs, ground_truths, extra_infos):
    return [text.endswith(gold) for text, gold in zip(solution_strs, ground_truths, strict=True)]


def prediction_first(prediction, reference):
    return prediction.endswith(reference)


def gold_first(gold, text):
    return text.endswith(gold)


class Judge:
    async def __call__(self, answer, response):
        return response.endswith(answer)


judge_object = Judge()
FORMS = [trl_texts, trl_conversations, trl_ground_truth, trl_async, verl, verl_short, verl_batched]


@pytest.mark.parametrize("function", [*FORMS, prediction_first, gold_first, "judge_object"], ids=path)
def test_a_function_runs_as_it_is_written(function):
    assert [verdict(one(function), response).reward for response in (RIGHT, WRONG)] == [1, 0]


def sees_chat(prompts, completions, completion_ids, trainer_state, log_metric):
    log_metric("turns", len(prompts[0]))
    given = prompts, completions, completion_ids, trainer_state.global_step
    return [given == ([CHAT], [[{"role": "assistant", "content": RIGHT}]], [[7, 8]], 5)]


def test_a_conversation_stays_one_and_logged_metrics_become_parts():
    found = verdict(one(sees_chat), RIGHT, CHAT, token_ids=[7, 8], step=5)
    assert (found.reward, found.parts) == (1, {"turns": 2})


def logs(completions, log_metric, log_extra):
    log_extra(column="solution", values=["x" * 5000 + " = 42"] * len(completions))
    for text in completions:
        log_metric(name="last", value=int(text[-1]))
        log_extra("parsed", [text[-2:]])
    log_extra("once", ["?"])
    return [{"score": 1, "reason": "fine"} for _ in completions]


def test_logged_columns_are_shown_with_their_completions_and_metrics_are_averaged():
    settings = one(logs)
    items = [item(settings, response) for response in (RIGHT, WRONG)]
    for found, parsed in zip(called(settings, PartCall("python:logs", items)).verdicts, (42, 41), strict=True):
        assert found.parts == {"last": 1.5}
        assert found.explanation == (
            f"fine; solution = {'x' * 100}...{'x' * 95} = 42; parsed = {parsed}; "
            "once: log_extra got 1 values, expected one for each completion: 2"
        )
    assert verdict(several({logs: 1, tidy: 1}), RIGHT).explanation.endswith("parsed = 42; once = ?")


def accuracy(response, answer):
    return response.endswith(answer)


def tidy(completions, **kwargs):
    return [text.startswith("It is") for text in completions]


def not_for_this_task(completions, **kwargs):
    return [None]


def with_acc(solution_str, ground_truth):
    right = solution_str.endswith(ground_truth)
    return {"score": 3 + right, "acc": right}


def graded(response, answer):
    return 0.9 if response.endswith(answer) else 0.6


def signed(response, answer):
    return 1 if response.endswith(answer) else -1


def test_several_functions_add_up_by_weight_and_none_does_not_apply():
    found = verdict(several({accuracy: 2, tidy: 0.5, not_for_this_task: 9}), RIGHT)
    assert (found.reward, found.parts) == (2.5, {"accuracy": 1, "tidy": 1})


def code_accuracy(completions, **kwargs):
    return [None]


def tidy_format(response):
    return 1


@pytest.mark.parametrize(
    ("settings", "success"),
    [
        (several({code_accuracy: 1, gold_first: 1, tidy_format: 1}), True),
        (several({code_accuracy: 1, tidy_format: 1}), False),
        (several({code_accuracy: 1, gold_first: 1}, success="code_accuracy"), False),
        (several({code_accuracy: 1, gold_first: 1}, success="code_accuracy.acc"), False),
    ],
)
def test_a_row_is_trained_on_although_the_function_of_another_task_gives_none(settings, success):
    found = verdict(settings, RIGHT)
    assert (found.accepted, found.guessed) == (success, False)


FORMAT = {"weights": {"gsm8k": 1.0, "format": 0.5}, "patterns": PatternSection(format="It is.*")}


@pytest.mark.parametrize(
    ("settings", "rewards"),
    [
        (VerifierSection(**FORMAT), [1.5, 0.5]),
        (several({accuracy: 1, tidy: 1}), [2, 1]),
        (several({gold_first: 1, tidy: 1}, success="gold_first"), [2, 1]),
        (several({tidy: 1}, weights={"gsm8k": 0.25}), [1.25, 1]),
        (one(with_acc), [4, 3]),
        (one(graded, success_threshold=0.8), [0.9, 0.6]),
        (one(signed), [1, -1]),
        (one(verl_short, function_kwargs={"score": 0.25}, success_threshold=0.25), [0.25, 0]),
    ],
)
def test_only_the_right_answer_is_a_success_whatever_the_rewards(settings, rewards):
    found = [verdict(settings, response) for response in (RIGHT, WRONG)]
    assert [v.reward for v in found] == rewards
    assert [(v.accepted, v.guessed) for v in found] == [(True, False), (False, False)]


@pytest.mark.parametrize("settings", [one(graded), several({gold_first: 1, tidy: 1})])
def test_where_success_cannot_be_inferred_the_verdict_says_so(settings):
    assert verdict(settings, WRONG).guessed


def test_a_part_that_is_not_there_is_named_with_those_that_are():
    found = verdict(one(with_acc, success="exact_match"), RIGHT)
    assert isinstance(found, VerdictUnscorable)
    assert "no value for exact_match" in found.reason
    assert found.reason.endswith("acc")


@pytest.mark.parametrize("mode", ["wrong", "penalty"])
@pytest.mark.parametrize("response", [RIGHT, WRONG])
@pytest.mark.parametrize("function", [signed, graded, with_acc, None])
def test_a_response_that_is_cut_off_never_outranks_a_wrong_one(function, response, mode):
    keys = {"overlong": OverlongSection(mode=mode, buffer_tokens=2)}
    settings = one(function, **keys) if function else VerifierSection(**FORMAT, **keys)
    cut = verdict(settings, response, truncated=True, tokens=8, max_tokens=8)
    assert not cut.accepted
    assert cut.reward <= verdict(settings, WRONG, tokens=3, max_tokens=8).reward


@pytest.mark.parametrize(
    ("keys", "sentence"),
    [
        (["weights={exact=1.0,math=1.0}", "success=format"], "must be a part of the reward: exact, math"),
        (["success_threshold=2"], "verifier.success_threshold = 2 must be above 0 and at most 1"),
        (['functions={"a:b"=1.0}', "kind=math"], 'verifier.kind = "math" has no effect beside verifier.functions'),
        (['functions={"a:b"=nan}'], "expected a finite number"),
        (["function_kwargs={a=1}"], "has no effect without verifier.function"),
    ],
)
def test_keys_that_do_not_add_up_are_refused(keys, sentence):
    with pytest.raises(ConfigError) as caught:
        load_config(CONFIG, [f"verifier.{key}" for key in keys])
    assert sentence in str(caught.value)


@contextmanager
def ending_processes():
    """TRL never ends the process in which it grades, nor the thread that reads from it."""
    popen, threads = subprocess.Popen, set(threading.enumerate())
    with patch.object(popen, "__init__", autospec=True, side_effect=popen.__init__) as start:
        yield
    for process in (call.args[0] for call in start.call_args_list):
        with process:
            process.kill()
            for thread in set(threading.enumerate()) - threads:
                thread.join(60)


def test_the_functions_that_trl_ships_give_what_they_give_there():
    from tests.support.trl_rewards import cosine, overlong, repetition, trl_rewards

    shipped = ("accuracy_reward", "reasoning_accuracy_reward", "think_format_reward")
    functions = {name: getattr(trl_rewards, name) for name in shipped}
    made = {"cosine": cosine, "overlong": overlong, "repetition": repetition}
    paths = [*(f"trl.rewards:{name}" for name in functions), *(f"tests.support.trl_rewards:{name}" for name in made)]
    settings = VerifierSection(functions=dict.fromkeys(paths, 1.0), success="accuracy_reward", workers=1, timeout_s=100)
    responses, ids = ["<think>6*7</think>\\boxed{42}", "\\boxed{41}"], [5, 5, 5]
    with BlockingVerifier(settings) as verifier:
        right, wrong = verifier.verify([item(settings, response, token_ids=ids) for response in responses])
    assert (right.accepted, wrong.accepted) == (True, False)
    with ending_processes():
        for found, response in zip((right, wrong), responses, strict=True):
            chat = [[{"role": "assistant", "content": response}]]
            given = {"completions": chat, "solution": ["42"], "completion_ids": [ids]}
            assert found.parts == {name: function(**given)[0] for name, function in (functions | made).items()}


def shortest(completions, **kwargs):
    return [len(text) == min(map(len, completions)) for text in completions]


def broken(response):
    return {}["key"]


@pytest.mark.parametrize(
    ("function", "result", "words"),
    [
        (tidy, "ok", "gets 0"),
        (shortest, "ok", "compares the responses of a group"),
        (broken, "warn", "KeyError"),
        (graded, "warn", "0.6"),
    ],
)
def test_doctor_tries_a_function(function, result, words):
    finding = checks(load_config(CONFIG, {"verifier.kind": "python", "verifier.function": path(function)}))["reward"]()
    assert finding.result == result
    assert words in finding.found


@pytest.mark.stream
def test_a_run_without_golds_has_a_curve_for_each_function_of_a_file_and_says_what_it_guesses(tmp_path):
    (tmp_path / "math.py").write_text(
        "def short(completions, **_): return [1 / len(text) for text in completions]\n"
        "async def ends(solution_str, extra_info): return {'score': solution_str.endswith(extra_info['result'])}\n"
    )
    rows = map(json.loads, (ROOT / "examples" / "arithmetic" / "heldout.jsonl").read_text().splitlines())
    lines = [json.dumps({"prompt": row["prompt"], "extra_info": {"result": f"#{row['answer']}"}}) for row in rows]
    (tmp_path / "rows.jsonl").write_text("\n".join(lines))
    (tmp_path / "run.toml").write_text(
        f'[model]\npath = "{ROOT}/examples/arithmetic/model"\n[data]\ntrain = "rows.jsonl"\nmax_prompt_tokens = 32\n'
        '[sampling]\nmax_tokens = 64\n[verifier.functions]\n"math.py:short" = 1.0\n"math.py:ends" = 2.0\n'
    )
    small = overrides(tmp_path, run__steps="2", allocation__prompts_per_step="16")
    small = [one for one in small if not one.startswith("--data.")]
    with started(["run", str(tmp_path / "run.toml"), "--plain", *small], tmp_path / "out.txt") as process:
        assert process.wait(TIMEOUT_S) == 0, (tmp_path / "out.txt").read_text()
    assert "verifier.success" in (tmp_path / "out.txt").read_text()
    for step in report(tmp_path)["history"]["steps"]:
        assert 0 < step["parts"]["ends"] < 1
        assert step["stats"]["reward_mean"] == pytest.approx(
            step["parts"]["short"] + 2 * step["parts"]["ends"], abs=0.2
        )
    assert "Reward: ends" in (tmp_path / "run" / "report.html").read_text()
