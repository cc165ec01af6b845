"""`gvm-stream init`: the configuration that it writes for a model and data, and what it asks for."""

import gzip
import json
import shutil
import tomllib
from glob import glob
from itertools import product

import pytest
from datasets import Dataset, DatasetDict
from openpyxl import Workbook

from gvm_stream.commands.doctor.content import prefix_tree
from gvm_stream.config.dotted_keys import values_of
from gvm_stream.config.file import load_config
from gvm_stream.config.recipes import RECIPES
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus.placement import Gpu, place
from gvm_stream.runner.setup.decisions import decide, decide_machine
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.training import decide_training
from gvm_stream.runner.setup.verifier_choice import form_of
from gvm_stream.stream.sizing.memory_needs import shape_of
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support.code_data import prepared
from tests.support.families import save_family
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
    assert (config.allocation.policy, config.allocation.coefficient) == ("adaptive", "rloo")
    assert config.data.max_prompt_tokens + config.sampling.max_tokens <= 512  # the model's context window
    lines = out.read_text().splitlines()
    settings = [number for number, line in enumerate(lines) if " = " in line and not line.startswith("#")]
    assert all(" # " in lines[number] or lines[number - 1].startswith("# ") for number in settings)


@pytest.mark.parametrize("given", ["--allocation.coefficient=rloo", "--verifier.weights={exact=1.0,math=0.5}"])
def test_a_baseline_and_rewards_of_several_parts_get_groups(tmp_path, given):
    data = table(tmp_path / "sums.csv", ["question", "answer"], SUMS)
    status, out = init(tmp_path, data, given, "--allocation.policy=elimination")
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
        ([], ("rloo", 2)),
        (["--run.recipe=recommended-4"], ("rloo", 2)),
        (["--learner.advantage=grpo"], ("rloo", 4)),
        (["--allocation.coefficient=reinforce"], ("reinforce", 4)),
        (["--run.recipe=single"], ("reinforce", 1)),
        (["--allocation.rollouts_per_prompt=1"], ("rloo", 1)),
    ],
)
def test_a_pretrained_model_gets_groups_unless_single_rollouts_are_asked_for(tmp_path, monkeypatch, given, expected):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.TINY", 0)
    _, out = init(tmp_path, table(tmp_path / "sums.csv", ["question", "answer"], SUMS), *given)
    found = load_config(out).allocation
    assert (found.coefficient, found.rollouts_per_prompt) == expected


@pytest.mark.parametrize(("tiny", "gpu", "tokens"), [*product([False, True], [False, True], [8, 17, 129, 4096])])
def test_model_hardware_and_length_leave_the_method_as_it_is(tiny, gpu, tokens):
    keys = {"model.path": "model", "data.train": "rows.jsonl", "sampling.max_tokens": tokens}
    draft = Draft("run.toml", keys)
    decide_training(draft, range(0, 2**32, 2**22), tiny=tiny, gpu=gpu)
    method = RECIPES["recommended"].keys | {"learner.advantage_options": {}}
    assert {key: values_of(draft.config())[key] for key in method} == method


def test_comments_name_only_what_the_run_does(tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.TINY", 0)
    data = table(tmp_path / "sums.csv", ["question", "answer"], SUMS)
    _, out = init(tmp_path, data, "--data.format=raw")
    text = out.read_text()
    assert "replay" not in text
    assert ("begin with its answer" in text, "last number" in text) == (True, False)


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


def test_a_pattern_is_found_from_a_file_in_another_folder_and_names_the_run_by_its_folder(tmp_path, monkeypatch):
    (folder := tmp_path / "try [2]" / "sums").mkdir(parents=True)
    for name, rows in (("a", SUMS[:50]), ("b", SUMS[50:])):
        (folder / f"{name}.jsonl").write_text("\n".join(json.dumps({"prompt": q, "answer": a}) for q, a in rows))
    monkeypatch.chdir(folder.parent)
    config = decide(str(MODEL), "sums/*.jsonl", out=tmp_path / "run.toml").config()
    assert sorted(glob(config.data.train)) == [str(folder / "a.jsonl"), str(folder / "b.jsonl")]
    assert config.run.dir == "runs/sums"


def test_a_compressed_file_names_the_run_as_the_plain_one_does(tmp_path):
    lines = (json.dumps({"prompt": question, "answer": answer}) for question, answer in SUMS)
    (file := tmp_path / "sums.jsonl.gz").write_bytes(gzip.compress("\n".join(lines).encode()))
    assert decide(str(MODEL), str(file), out=tmp_path / "run.toml").config().run.dir == "runs/sums"


def test_a_folder_of_files_is_a_dataset(tmp_path):
    (tmp_path / "sums").mkdir()
    for split in ("train", "test"):
        lines = [json.dumps({"prompt": q, "answer": a}) for q, a in SUMS]
        (tmp_path / "sums" / f"{split}.jsonl").write_text("\n".join(lines))
    _, out = init(tmp_path, tmp_path / "sums")
    assert (load_config(out).data.source, load_config(out).data.heldout_split) == ("hub", "test")


@pytest.mark.parametrize("name", ["missing.csv", "sums.txt", "no_options.csv"])
def test_data_that_cannot_be_used_are_one_sentence(tmp_path, capsys, name):
    (tmp_path / "sums.txt").write_text("1+1=,2\n")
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
def test_producer_and_learner_use_gpus_if_there_are_any_and_run_divides_them(monkeypatch, gpus, devices):
    monkeypatch.setattr("gvm_stream.config.available_device", lambda: devices[0])
    draft = Draft("run.toml", [f"model.path={MODEL}", "data.train=d"])
    decide_machine(draft, 500_000_000, gpus)
    config = draft.config()
    assert draft.text().count('device = "auto"') == 2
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


def drafted(folder, rows, *given):
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return decide(str(MODEL), str(folder / "rows.jsonl"), given)


def first(config):
    prompts = prepared(config)
    assert prompts.bad_rows == ()
    prompt = min(prompts.train + prompts.heldout, key=lambda prompt: int(prompt.id.rpartition("-")[2]))
    return prompt.text, prompt.answer


@pytest.mark.parametrize(
    "layout",
    [
        lambda right: {"choices": ["7", "8", "9"], "answer": right},
        lambda right: {"options": ["7", "8", "9"], "answer": right + 1},
        lambda right: {"options": ["7", "8", "9"], "answer": right + 7},
        lambda right: {"choices": {"text": ["7", "8", "9"], "label": ["A", "B", "C"]}, "answerKey": "ABC"[right]},
        lambda right: {"A": 7, "B": 8, "C": 9, "answer": "ABC"[right]},
        lambda right: {"option1": 7, "option2": 8, "option3": 9, "label": str(right + 1)},
    ],
)
def test_multiple_choice_shows_its_options(tmp_path, layout):
    draft = drafted(tmp_path, [{"id": n, "question": f"{n}?", **layout((n + 1) % 3)} for n in range(30)])
    assert (draft.config().verifier.kind, first(draft.config())) == ("choice", ("0?\n\nA. 7\nB. 8\nC. 9", "B"))
    assert "# Columns that are not used: id. " in draft.text()


def test_options_that_the_answers_do_not_name_are_asked_about_and_operands_are_none(tmp_path):
    with pytest.raises(ConfigError, match="name none of the options in choices"):
        drafted(tmp_path, [{"question": q, "choices": ["x", "y"], "answer": "other"} for q, _ in SUMS])
    draft = drafted(tmp_path, [{"question": q, "a": q[0], "b": q[2], "answer": a} for q, a in SUMS])
    assert first(draft.config()) == ("0+0=", "0")


def test_a_given_way_to_count_options_is_kept(tmp_path):
    rows = [{"question": f"{n}?", "choices": ["7", "8", "9"], "answer": 1} for n in range(30)]
    assert first(drafted(tmp_path, rows, "data.choice_answer=from_1").config())[1] == "A"


@pytest.mark.parametrize("columns", [("context", "question"), ("instruction", "input"), ("Body", "Question")])
def test_a_problem_in_two_columns_is_one_prompt(tmp_path, columns):
    draft = drafted(tmp_path, [{columns[0]: "Add.", columns[1]: q, "output": a} for q, a in SUMS])
    assert first(draft.config()) == ("Add.\n\n0+0=", "0")
    assert all(note.startswith("Evaluations") for note in draft.notes)


def test_a_table_without_a_header_keeps_its_first_row(tmp_path, capsys):
    assert init(tmp_path, table(tmp_path / "three.csv", [1, "1+1=", 2], [(1, q, a) for q, a in SUMS]))[0] == 2
    assert "--data.column_names=" in capsys.readouterr().err
    _, out = init(tmp_path, table(tmp_path / "sums.csv", SUMS[0], SUMS[1:]))
    assert first(load_config(out)) == ("0+0=", "0")
    rows = [(q, 7, 8, "B") for q, _ in SUMS]
    draft = decide(str(MODEL), str(table(tmp_path / "exam.csv", rows[0], rows[1:])))
    assert first(draft.config()) == ("0+0=\n\nA. 7\nB. 8", "B")


def test_the_sheet_with_the_questions_is_found(tmp_path):
    workbook = Workbook()
    workbook.active.append(["Author", "Ann"])
    sheet = workbook.create_sheet("Sums")
    for cells in [("question", "answer"), *SUMS]:
        sheet.append(cells)
    workbook.save(tmp_path / "sums.xlsx")
    _, out = init(tmp_path, tmp_path / "sums.xlsx")
    assert (load_config(out).data.sheet, first(load_config(out))) == ("Sums", ("0+0=", "0"))
    assert "Sheets that are not used: Sheet." in out.read_text()


PLAIN = [{"question": q, "answer": a} for q, a in SUMS]


def test_conflicts_that_init_sees_are_dropped(tmp_path):
    assert drafted(tmp_path, PLAIN).config().data.conflicts == "error"
    assert drafted(tmp_path, [*PLAIN, {"question": "0+0=", "answer": 1}]).config().data.conflicts == "drop"


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_recipe_is_written_by_name_and_none_of_its_keys_is_replaced(tmp_path, recipe):
    teacher = [f"learner.teacher={MODEL}"] * (recipe == "distill")
    draft = drafted(tmp_path, PLAIN, f"run.recipe={recipe}", *teacher)
    assert [key for key in RECIPES[recipe].keys if key in draft] == []
    allocation = draft.config().allocation
    assert allocation.prompts_per_step * allocation.rollouts_per_prompt == 64


def test_what_is_given_changes_what_depends_on_it(tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.TINY", 0)
    plain = drafted(tmp_path, PLAIN).config()
    assert (plain.run.recipe, plain.run.steps) == ("recommended", 100)
    assert drafted(tmp_path, PLAIN, "run.max_seconds=60").config().run.steps > 100
    for given, words in (("kind=math", "\\boxed{}"), ("kind=exact", "nothing but"), ("answer_marker=A:", "with A: ")):
        assert words in drafted(tmp_path, PLAIN, f"verifier.{given}").config().data.system


@pytest.mark.parametrize(
    ("question", "expected"),
    [("Ann has $5 and gets $N. How much?", ("gsm8k", 512)), ("Find $x$ if $\\sqrt{x} = N$.", ("math", 4096))],
)
def test_competition_problems_get_room_to_reason(tmp_path, monkeypatch, question, expected):
    monkeypatch.setattr("gvm_stream.runner.setup.token_limits.context_window", lambda _: 32768)
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.preflight", lambda _: None)
    config = drafted(tmp_path, [{"problem": question.replace("N", str(n)), "answer": n} for n in range(40)]).config()
    assert (config.verifier.kind, config.sampling.max_tokens) == expected


@pytest.mark.parametrize(
    ("family", "given", "expected"),
    [
        ("Llama", [], ("transformers", 4, "auto")),
        ("Llama", ["sampling.max_tokens=16"], ("transformers", 4, "auto")),
        ("Llama", ["sampling.max_tokens=16", "learner.lr=1e-5"], ("transformers", 4, 1e-5)),
        ("Llama", ["learner.lora_rank=4"], ("transformers", 4, "auto")),
        ("Llama", ["sampling.max_tokens=65", "learner.lr=1e-6"], ("vllm", 4, 1e-6)),
        ("Llama", ["run.recipe=single"], ("transformers", 8, "auto")),
        ("Llama", ["producer.engine=vllm", "learner.mini_batches=8"], ("vllm", 8, "auto")),
        ("Llama", ["run.recipe=grpo"], ("transformers", 1, "auto")),
        ("Llama", ["learner.optimizer=muon"], ("transformers", 4, "auto")),
        ("Llama", ["learner.optimizer=muon", "learner.muon_lr=0.01"], ("transformers", 4, 1e-3)),
        ("Mistral", [], ("vllm", 4, "auto")),
    ],
)
def test_a_cpu_gets_the_faster_engine_with_the_steps_of_the_recipe_and_a_measured_rate(
    family, given, expected, tmp_path, monkeypatch
):
    monkeypatch.setattr("gvm_stream.config.engine.vllm_release", lambda: "vllm 0.32.0")
    monkeypatch.setattr(
        "gvm_stream.runner.setup.decisions.shape_of", lambda path: shape_of(path)._replace(parameters=10**8)
    )
    data, devices = (
        table(tmp_path / "sums.csv", ["question", "answer"], SUMS),
        ["learner.device=cpu", "producer.device=cpu"],
    )
    config = decide(
        str(save_family(family, tmp_path / "model")), str(data), ["sampling.max_tokens=64", *devices, *given]
    ).config()
    assert (config.producer.engine, config.learner.mini_batches, config.learner.lr) == expected
    assert config.allocation.max_lag == 1
    assert config.producer.kv_policy == {"transformers": "keep", "vllm": "recompute"}[expected[0]]


@pytest.mark.parametrize("given", ["run.steps=20", "run.max_seconds=600", "run.recipe=grpo", "run.target_accuracy=0.8"])
@pytest.mark.parametrize(("tiny", "gpu"), [(True, False), (False, False), (False, True)])
def test_a_measured_rate_decays_on_every_machine_if_the_run_has_an_end(given, tiny, gpu):
    draft = Draft("run.toml", ["model.path=model", "data.train=rows.jsonl", given])
    decide_training(draft, range(0, 2**32, 2**22), tiny=tiny, gpu=gpu)
    learner, schedule = draft.config().learner, "constant" if "target" in given else "linear"
    assert (learner.lr, learner.schedule, learner.warmup_steps) == ("auto", schedule, 0)


def test_a_given_rate_is_constant():
    draft = Draft("run.toml", ["model.path=model", "data.train=rows.jsonl", "learner.lr=1e-5"])
    decide_training(draft, range(0, 2**32, 2**22), tiny=False, gpu=False)
    assert (draft.config().learner.schedule, draft.config().learner.warmup_steps) == ("constant", 0)


def test_categories_are_named_as_used_by_the_recipes_that_learn_from_them(tmp_path):
    rows = [{"question": f"{n}+1=", "answer": n + 1, "kind": "ab"[n % 2]} for n in range(64)]
    assert "learns which prompts are hard: kind." in " ".join(drafted(tmp_path, rows).notes)
    assert "not used: kind." in " ".join(drafted(tmp_path, rows, "run.recipe=grpo").notes)


def test_options_of_an_engine_choose_vllm(tmp_path):
    rows = [{"question": question, "answer": answer} for question, answer in SUMS]
    assert drafted(tmp_path, rows, "producer.engine_options.block_size=32").config().producer.engine == "vllm"


def test_a_pass_has_room_for_a_long_prompt_with_its_group(tmp_path):
    model = save_family("Llama", tmp_path / "model", max_position_embeddings=8192)
    data = table(tmp_path / "long.csv", ["question", "answer"], [("1+" * 1200 + q, a) for q, a in SUMS])
    given = ["sampling.max_tokens=64", "run.recipe=rloo", "learner.device=cpu", "producer.device=cpu"]
    config = decide(str(model), str(data), given).config()
    assert config.learner.micro_batch_tokens == 4096 + 4 * 64
    assert prefix_tree(config).result == "ok"
    small = decide(str(model), str(data), [*given, "learner.micro_batch_tokens=2048"]).config()
    assert prefix_tree(small).result == "warn"
