"""`gvm-stream init` on sorted data, whose first rows do not stand for the rest."""

import json
import shutil

import pytest

from gvm_stream.errors import DataError
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.runner.setup.survey import Survey
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.prompt_store import left_out
from tests.support import ROOT
from tests.support.code_data import prepared
from tests.support.init_command import MODEL

SHORT = [{"prompt": f"{n}=", "answer": n} for n in range(1500)]


def written(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def decided(folder, rows, *given):
    return decide(str(MODEL), written(folder / "rows.jsonl", rows), given).config()


def long_row(characters):
    return {"prompt": "1" * characters, "answer": 1}


@pytest.mark.parametrize("given", [[], ["sampling.max_tokens=80"]])
def test_the_longest_prompt_of_either_split_sets_the_limit(tmp_path, given):
    heldout = written(tmp_path / "heldout.jsonl", [{"prompt": "1+1=", "answer": 2}, long_row(300)])
    assert decided(tmp_path, [*SHORT, long_row(100)], *given).data.max_prompt_tokens == 128
    config = decided(tmp_path, SHORT[:20], f"data.heldout={heldout}", *given)
    assert config.data.max_prompt_tokens + config.sampling.max_tokens <= 512
    assert prepared(config).bad_rows == ()


def test_a_prompt_that_takes_most_of_the_context_gets_a_note(tmp_path):
    note, *_ = decide(str(MODEL), written(tmp_path / "rows.jsonl", [*SHORT[:40], long_row(300)])).notes
    assert note.startswith("The longest prompt has 302 tokens, which leaves 210 for every response.")


def test_a_prompt_beyond_the_context_takes_no_room_from_the_others_and_is_counted(tmp_path):
    config = decided(tmp_path, [*SHORT[:40], long_row(600)])
    assert config.data.max_prompt_tokens == 8
    assert [(entry["reason"], entry["rows"]) for entry in left_out(prepared(config))] == [("too_long", 1)]
    with pytest.raises(DataError, match=r"no row can be used: .* context of 512 tokens with 80 for the response"):
        decided(tmp_path, [long_row(450 + n) for n in range(20)], "sampling.max_tokens=80")


def test_late_rows_count_for_the_verifier_and_the_columns(tmp_path):
    late = [{"context": "Halve.", "prompt": f"{n}/2=", "answer": f"\\frac{{{n}}}{{2}}"} for n in range(400)]
    config = decided(tmp_path, SHORT[:1000] + late)
    assert (config.verifier.kind, config.data.prompt_template) == ("math", "{{context}}\n\n{{prompt}}")
    assert prepared(config).bad_rows == ()


def test_a_rare_answer_is_offered_and_has_room(tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.TINY", 0)
    rare = "cannot be told from the text"
    rows = [{"prompt": f"{n}?", "answer": ("yes", "no")[n % 2]} for n in range(5000)]
    config = decided(tmp_path, [*rows, {"prompt": "?", "answer": rare}], "producer.engine=transformers")
    assert config.data.system == f"Answer with nothing but one of these: {rare}, no, yes"
    assert config.sampling.max_tokens == 64


def test_a_late_conflict_is_dropped_and_repeated_first_rows_do_not_size_the_run(tmp_path):
    config = decided(tmp_path, [*SHORT[:4] * 300, *SHORT, {"prompt": "1499=", "answer": 0}])
    assert (config.data.conflicts, config.data.heldout_share, config.allocation.prompts_per_step) == (
        "drop",
        1 / 16,
        32,
    )


@pytest.mark.parametrize(
    ("one", "other"),
    [("So.\n#### {}", "Thus.\n#### {}"), ("{},000", "{}000"), ("\\frac{{{}}}{{10}}", "{}/10")],
    ids=["solutions", "commas", "fractions"],
)
@pytest.mark.parametrize("wrong", [0, 3])
def test_answers_that_are_the_same_for_the_verifier_are_no_conflict(tmp_path, one, other, wrong):
    rows = [{"prompt": f"{n}=", "answer": form.format(n)} for form in (one, other) for n in range(1, 41)]
    rows += [{"prompt": f"{n}=", "answer": one.format(99)} for n in range(1, 1 + wrong)]
    draft = decide(str(MODEL), written(tmp_path / "rows.jsonl", rows))
    config = draft.config()
    found = prepared(config)
    assert config.data.conflicts == ("drop" if wrong else "error")
    assert len(found.train) + len(found.heldout) == 40 - wrong
    survey = Survey(config, load_tokenizer(str(MODEL)), lambda _: 64, answers=False)
    assert (survey.conflicts, survey.repeated_rows) == (wrong, 40 - wrong)
    assert survey.split_sizes(config.data.heldout_share) == (len(found.train), [len(found.heldout)])


def test_the_answers_that_are_offered_are_the_results_of_worked_solutions(tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.TINY", 0)
    rows = [{"prompt": f"{n}?", "answer": f"Look at {n}.\n#### {('yes', 'no')[n % 2]}"} for n in range(40)]
    config = decided(tmp_path, rows, "producer.engine=transformers", "verifier.kind=exact")
    assert config.data.system == "Answer with nothing but one of these: no, yes"


def test_estimates_hold_for_another_spelling_of_an_answer(tmp_path):
    earlier = [{"prompt": f"{n}=", "answer": f"So.\n#### {min(n, 2)}", "pass_rate": 0.25} for n in (1, 2, 3)]
    estimates = written(tmp_path / "estimates.jsonl", earlier)
    config = decided(tmp_path, SHORT[:20], f"data.estimates={estimates}", "data.heldout_share=0")
    assert [prompt.pass_rate for prompt in prepared(config).train[:4]] == [None, 0.25, 0.25, None]


def test_the_time_limit_is_that_of_the_task_with_the_most_tests(tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.ROWS", 2)

    def task(n, tests):
        return {
            "question": f"Echo {n}",
            "input_output": json.dumps({"inputs": ["1"] * tests, "outputs": ["1"] * tests}),
        }

    assert decided(tmp_path, [*(task(n, 1) for n in range(40)), task(40, 500)]).verifier.timeout_s == 83


def test_a_given_column_is_found_in_upper_case(tmp_path):
    rows = [{"QUESTION": row["prompt"], "RIGHT": row["answer"]} for row in SHORT[:40]]
    draft = decide(str(MODEL), written(tmp_path / "rows.jsonl", rows), ["data.prompt_column=question"])
    assert prepared(draft.config()).bad_rows == ()
    assert all(note.startswith("Evaluations") for note in draft.notes)


@pytest.mark.parametrize(
    ("window", "characters", "limit"), [(32768, 950, 2048), (32768, 20, 1056), (8192, 4998, 6024), (2048, 20, 1056)]
)
def test_an_agent_has_room_for_its_instructions_beside_the_longest_row(tmp_path, window, characters, limit):
    model = shutil.copytree(MODEL, tmp_path / "model")
    settings = json.loads((model / "config.json").read_text()) | {"max_position_embeddings": window}
    (model / "config.json").write_text(json.dumps(settings))
    rows = written(tmp_path / "rows.jsonl", [*SHORT[:40], long_row(characters)])
    given = [f"environment.agent={ROOT}/tests/support/agent_functions.py:agent", "sampling.max_tokens=512"]
    assert decide(str(model), rows, given).config().data.max_prompt_tokens == limit


def test_messages_get_room_for_the_kept_tokens_of_a_group(tmp_path):
    given = ["sampling.max_tokens=500", "sampling.top_k=4096", "run.recipe=grpo", "allocation.rollouts_per_prompt=32"]
    assert decided(tmp_path, SHORT[:200], *given).stream.max_message_mib == 318


def test_rows_are_not_encoded_one_by_one(tmp_path, monkeypatch):
    encoded, encode = [], PromptEncoder.encode
    monkeypatch.setattr(PromptEncoder, "encode", lambda self, chat: encoded.append(chat) or encode(self, chat))
    rows = [{"prompt": "1\n\n" * 26 + f"{n}=", "answer": n} for n in range(3000)]
    assert decided(tmp_path, rows).data.max_prompt_tokens == 128
    assert len(encoded) < len(rows)
    assert decided(tmp_path, [*rows, {"prompt": "1\n\n" * 26 + "2" * 50, "answer": 2}]).data.max_prompt_tokens == 256
