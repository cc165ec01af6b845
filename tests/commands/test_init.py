"""`gvm-stream init`: the configuration that it writes for a model and data, and what it asks for."""

import json
import shutil
import tomllib

import pytest
from datasets import Dataset, DatasetDict

from gvm_stream.commands.init.dataset import form_of
from gvm_stream.commands.init.decisions import decide_machine
from gvm_stream.commands.init.draft import Draft
from gvm_stream.commands.placement import Gpu, place
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.verify.rules import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support.init_command import MODEL, init, table

SUMS = [(f"{a}+{b}=", a + b) for a in range(10) for b in range(10)]


def test_the_file_is_a_configuration_that_names_the_reason_of_every_value(tmp_path):
    status, out = init(
        tmp_path, table(tmp_path / "sums.csv", ["Question", "Level", "Answer"], [(q, 1, a) for q, a in SUMS])
    )
    assert status == 0
    config = load_config(out)
    assert (config.data.prompt_column, config.data.answer_column, config.data.source) == ("Question", "Answer", "csv")
    assert config.data.train == str(tmp_path / "sums.csv")
    assert (config.verifier.kind, config.data.format, config.producer.engine) == ("gsm8k", "chat", "transformers")
    assert (config.allocation.policy, config.allocation.coefficient) == ("elimination", "reinforce")
    assert config.data.max_prompt_tokens + config.sampling.max_tokens <= 512  # the model's context window
    lines = out.read_text().splitlines()
    settings = [number for number, line in enumerate(lines) if " = " in line and not line.startswith("#")]
    assert all(" # " in lines[number] or lines[number - 1].startswith("# ") for number in settings)


@pytest.mark.parametrize("given", ["--allocation.coefficient=rloo", "--verifier.weights={exact=1.0,math=0.5}"])
def test_a_baseline_and_rewards_of_several_parts_get_groups(tmp_path, given):
    status, out = init(tmp_path, table(tmp_path / "sums.csv", ["question", "answer"], SUMS), given)
    assert status == 0
    found = load_config(out).allocation
    assert (found.coefficient, found.prompts_per_step, found.rollouts_per_prompt, found.min_rollouts) == (
        "rloo",
        16,
        4,
        2,
    )


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ([], ("rloo", 4)),
        (["--allocation.coefficient=reinforce"], ("reinforce", 1)),
        (["--allocation.rollouts_per_prompt=1"], ("reinforce", 1)),
    ],
)
def test_a_pretrained_model_gets_groups_unless_single_rollouts_are_asked_for(tmp_path, monkeypatch, given, expected):
    monkeypatch.setattr("gvm_stream.commands.init.decisions.TINY", 0)
    _, out = init(tmp_path, table(tmp_path / "sums.csv", ["question", "answer"], SUMS), *given)
    found = load_config(out).allocation
    assert (found.coefficient, found.rollouts_per_prompt) == expected


def test_a_file_that_is_there_is_never_overwritten(tmp_path, capsys):
    (tmp_path / "run.toml").write_text("mine")
    status, out = init(tmp_path, table(tmp_path / "sums.csv", ["question", "answer"], SUMS))
    assert (status, out.read_text()) == (2, "mine")
    assert "--out" in capsys.readouterr().err


def test_columns_that_nobody_can_know_are_asked_for_by_their_flag(tmp_path, capsys):
    data = table(tmp_path / "sums.csv", ["a", "b", "c"], [(q, a, a) for q, a in SUMS])
    status, out = init(tmp_path, data)
    assert (status, out.exists()) == (2, False)
    assert "--data.prompt_column=NAME: its columns are a, b, c" in capsys.readouterr().err
    status, out = init(tmp_path, data, "--data.prompt_column=a", "--data.answer_column", "c")
    assert status == 0
    assert tomllib.loads(out.read_text())["data"]["answer_column"] == "c"


def test_two_columns_are_question_and_answer_whatever_they_are_called(tmp_path):
    _, out = init(tmp_path, table(tmp_path / "sums.tsv", ["Frage", "Antwort"], SUMS))
    data = load_config(out).data
    assert (data.source, data.prompt_column, data.answer_column) == ("tsv", "Frage", "Antwort")


def test_a_dataset_is_measured_on_its_own_test_split(tmp_path):
    rows = Dataset.from_list([{"problem": q, "reward_model": {"ground_truth": str(a)}} for q, a in SUMS])
    DatasetDict(train=rows, test=rows).save_to_disk(tmp_path / "sums")
    _, out = init(tmp_path, tmp_path / "sums")
    data = load_config(out).data
    assert (data.source, data.answer_column) == ("hub", "reward_model.ground_truth")
    assert (data.heldout, data.heldout_split) == (data.train, "test")


def test_a_folder_of_files_is_a_dataset(tmp_path):
    (tmp_path / "sums").mkdir()
    for split in ("train", "test"):
        lines = [json.dumps({"prompt": q, "answer": a}) for q, a in SUMS]
        (tmp_path / "sums" / f"{split}.jsonl").write_text("\n".join(lines))
    _, out = init(tmp_path, tmp_path / "sums")
    assert (load_config(out).data.source, load_config(out).data.heldout_split) == ("hub", "test")


@pytest.mark.parametrize("name", ["missing.csv", "sums.txt", "single.csv", "no_options.csv"])
def test_data_that_cannot_be_used_are_one_sentence(tmp_path, capsys, name):
    (tmp_path / "sums.txt").write_text("1+1=,2\n")
    (tmp_path / "single.csv").write_text("question,answer\n1+1=,2\n")
    (tmp_path / "no_options.csv").write_text("question,answer\nWhich is even?,A\nWhich is odd?,B\n")
    status, out = init(tmp_path, tmp_path / name)
    assert (status, out.exists()) == (2, False)
    assert capsys.readouterr().err.startswith(f"error: --data {tmp_path / name}: ")


@pytest.mark.parametrize(
    ("kind", "answers"),
    [
        ("gsm8k", ["6 * 7 = 42\n#### 42", "It is 1,000.\n#### 1,000"]),
        ("gsm8k", ["42", "-1,000"]),
        ("choice", ["A", "(C)", "b"]),
        ("json", ['{"name": "Ann"}', "[1, 2]"]),
        ("math", ["\\frac{1}{2}", "x+1", "0.25", "\\text{Evelyn}"]),
        ("math", ["We add them. " * 30 + "\\boxed{3}", "\\boxed{x}"]),
        ("exact", ["Paris", "Rome"]),
    ],
)
def test_the_form_of_the_answers_decides_the_verifier(kind, answers):
    assert form_of(answers, "data").kind == kind


def test_a_model_is_told_the_few_answers_that_there_are():
    assert form_of(["yes", "no"] * 2, "data").instruction == "Answer with nothing but one of these: no, yes"


def test_long_texts_need_a_verifier_that_the_user_names():
    with pytest.raises(ConfigError, match=r"--verifier\.kind=NAME"):
        form_of(["Once upon a time there was a king. " * 10], "tale.csv")


@pytest.mark.parametrize(("gpus", "devices"), [(0, ("cpu", "cpu")), (1, ("cuda", "cuda")), (2, ("cuda", "cuda"))])
def test_producer_and_learner_use_gpus_if_there_are_any_and_run_divides_them(gpus, devices):
    draft = Draft("run.toml", ["model.path=m", "data.train=d"])
    decide_machine(draft, 500_000_000, gpus)
    config = draft.config()
    assert (config.producer.device, config.learner.device) == devices
    assert config.model.dtype == ("bfloat16" if gpus else "float32")
    assert config.producer.engine_options == {}
    if gpus == 2:
        places = place(config, [Gpu(str(number), "H100", 80 << 30) for number in range(gpus)])
        assert {name: found.gpus[0].number for name, found in places.items()} == {"learner": "0", "producer-0": "1"}


def test_a_model_without_a_chat_template_answers_at_the_beginning(tmp_path):
    model = tmp_path / "base"
    shutil.copytree(MODEL, model, ignore=shutil.ignore_patterns("*.jinja"))
    status, out = init(tmp_path, table(tmp_path / "sums.csv", ["question", "answer"], SUMS), "--model", str(model))
    assert status == 0
    config = load_config(out)
    assert (config.data.format, config.verifier.kind, config.verifier.overlong.mode) == ("raw", "regex", "score")
    for response, reward in (("12\n1+1=2", 1.0), (" 12 apples", 1.0), ("It is 12", 0.0)):
        assert judge(config.verifier, VerifyItem(answer="12", response=response)).reward == reward
