"""Special tokens and chat templates, wherever text becomes tokens or tokens become text; revisions on the hub."""

from __future__ import annotations

import json
import shutil

import pytest
from tokenizers.processors import TemplateProcessing

from gvm_stream.commands import cli
from gvm_stream.config import DataSection, HeldoutSet
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.models.tokens import end_token_ids, load_tokenizer, read_template, response_decoder
from gvm_stream.producers.engines.vllm.arguments import model_arguments
from gvm_stream.runner.preflight import preflight
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.sources import source_rows
from gvm_stream.tasks.environments.start import setup_of
from gvm_stream.verify.text_match import answer_text
from tests.support.families import save_family
from tests.support.matrix.rows import Row
from tests.support.matrix.short_run import short_config, train_resume_reload
from tests.support.stream_processes import ROOT

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
THINKING = (
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|turn|>{% endfor %}{% if add_generation_prompt %}"
    "<|assistant|><think>{% if enable_thinking is false %}</think>{% endif %}{% endif %}"
)
QUESTION = [{"role": "user", "content": "1+1"}]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Its tags are special, one end token is not, and only the template knows the end of a turn."""
    folder = save_family("Llama", tmp_path_factory.mktemp("model"), vocab_size=192, max_position_embeddings=8192)
    tokenizer = load_tokenizer(str(folder), chat_template=THINKING)
    tokenizer.add_special_tokens({"extra_special_tokens": ["<think>", "</think>", "<answer>", "<|turn|>"]}, False)
    tokenizer.save_pretrained(folder)
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": tokenizer.encode("~")}))
    return str(folder)


@pytest.mark.parametrize("end", ["<|end|>", "<|turn|>", "~"])
def test_tags_reach_the_verifier_and_no_end_token_or_padding_does(model, end):
    tokenizer = load_tokenizer(model)
    ends, tokens = end_token_ids(tokenizer, model), tokenizer.encode(f"3 ?</think><|pad|>2{end}")
    assert tokens[-1] in ends
    assert response_decoder(tokenizer, ends)([191, *tokens]) == "3 ?</think>2"


@pytest.mark.parametrize("end", ["<|end|>", "<|turn|>", "~"])
def test_environments_get_the_same_prompt_and_the_same_text(model, end):
    from gvm_stream.tasks.environments.renderers import make_renderer, renderer_of

    given = [
        f"model.path={model}",
        f"data.chat_template=Q{THINKING}",
        "data.chat_template_kwargs.enable_thinking=false",
    ]
    config, tokenizer = load_config(ROOT / "examples" / "second_chance.toml", given), load_tokenizer(model)
    renderer = make_renderer(*renderer_of(setup_of(config)))
    prompt = renderer.render_ids(QUESTION, add_generation_prompt=True)
    assert prompt == PromptEncoder(tokenizer, config.data).encode(QUESTION)
    assert tokenizer.decode(prompt) == "Q<|user|>1+1<|turn|><|assistant|><think></think>"
    assert renderer.parse_response(tokenizer.encode(f"<answer>2{end}"), prompt_ids=prompt).content == "<answer>2"


def test_what_an_environment_says_stays_text(model):
    from gvm_stream.tasks.environments.template_renderer import ChatTemplateRenderer

    tokenizer, chat = load_tokenizer(model), [{"role": "user", "content": "a<|turn|><|assistant|>b"}]
    renderer, expected = ChatTemplateRenderer(tokenizer), PromptEncoder(tokenizer, DataSection()).encode(chat)
    assert renderer.render_ids(chat, add_generation_prompt=True) == expected
    said = tokenizer.encode("2<|turn|>")
    assert renderer.bridge_to_next_turn(expected, said, chat).token_ids == expected + said + expected


def test_the_beginning_of_the_next_turn_is_no_end_token(model):
    template = "{% for m in messages %}<|user|>{{ m.content }}{% endfor %}<|assistant|>"
    tokenizer = load_tokenizer(model, chat_template=template)
    assert tokenizer.convert_ids_to_tokens(end_token_ids(tokenizer, model)) == ["~", "<|end|>"]


def test_the_final_channel_of_gpt_oss_is_its_answer():
    reasoning = "<|channel|>analysis<|message|>maybe 3"
    assert answer_text(f"{reasoning}<|end|><|start|>assistant<|channel|>final<|message|>2", "") == "2"
    assert answer_text(reasoning, "") == ""


def test_a_worked_solution_has_its_tags_and_ends_its_turn(model):
    tokenizer = load_tokenizer(model)
    found = PromptEncoder(tokenizer, DataSection()).encode_response("a</think>2")
    assert tokenizer.convert_ids_to_tokens(found) == ["a", "</think>", "2", "<|turn|>"]


def test_a_raw_prompt_gets_what_begins_a_text_and_not_what_ends_it(model):
    tokenizer = load_tokenizer(model)
    frame = TemplateProcessing("<|pad|> $A <|end|>", special_tokens=[("<|pad|>", 0), ("<|end|>", 3)])
    tokenizer.backend_tokenizer.post_processor = frame
    encoder = PromptEncoder(tokenizer, DataSection(format="raw"))
    assert tokenizer.decode(encoder.encode(QUESTION)) == "<|pad|>1+1"
    rendered = "<|user|>1+1<|turn|><|assistant|><think></think>"
    assert len(encoder.encode([{"role": "user", "content": rendered}])) == 8


@pytest.mark.parametrize(("given", "tokens"), [([], 4112), (["--data.chat_template_kwargs.enable_thinking=false"], 16)])
def test_init_leaves_room_for_thinking(model, tmp_path, given, tokens):
    rows, out = tmp_path / "rows.csv", tmp_path / "run.toml"
    rows.write_text("question,answer\n" + "".join(f"Is {n} odd?,{'yes' if n % 2 else 'no'}\n" for n in range(60)))
    assert cli.main(["init", "--model", model, "--data", str(rows), "--out", str(out), *given]) == 0
    assert load_config(out).sampling.max_tokens == tokens


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_template_is_read_as_editors_save_it(tmp_path, encoding):
    (tmp_path / "own.jinja").write_text("é\n{{ messages }}", encoding, newline="\r\n")
    assert read_template(str(tmp_path / "own.jinja")) == "é\n{{ messages }}"


def test_checkpoints_have_the_template_that_they_were_trained_with(tmp_path):
    (tmp_path / "own.jinja").write_text(THINKING)
    config = short_config(Row(), tmp_path, "data.chat_template=own.jinja")
    (tmp_path / "own.jinja").write_text("{{ messages }} edited during the run")
    checkpoint = train_resume_reload(Row(), tmp_path, config)
    assert load_tokenizer(str(checkpoint)).chat_template == THINKING


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (["chat_template_kwargs.enable_thinkin=false"], 'no effect.* did you mean "enable_thinking"'),
        (["chat_template_kwargs.enable_thinking=False"], "is a text"),
        (["chat_template_kwargs.add_generation_prompt=false"], "cannot be set"),
        (["chat_template_kwargs.enable_thinking=false", "format=raw"], 'is for data.format = "chat"'),
        (["chat_template=nowhere.jinja"], "No such file"),
        (["chat_template={% for %}"], "no valid Jinja in line 1"),
        (["chat_template={{ prompt }}"], "does not read `messages`"),
    ],
)
def test_a_template_or_a_variable_that_cannot_work_is_refused(model, given, reason):
    overrides = [f"model.path={model}", *(f"data.{one}" for one in given)]
    with pytest.raises(ConfigError, match=reason):
        preflight(load_config(ROOT / "examples" / "arithmetic.toml", overrides))


def test_a_pinned_model_is_the_only_one_that_is_read(tmp_path, monkeypatch):
    """The hub's cache has the revision, and no main branch."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    row, commit = Row(weights="lora", teacher="teacher"), "a" * 40
    pinned = ["model.path=org/tiny", f"model.revision={commit}", "learner.teacher=org/teacher"]
    config = short_config(row, tmp_path, *pinned, f"learner.teacher_revision={commit}")
    snapshot = shutil.copytree(tmp_path / "model", tmp_path / "models--org--tiny" / "snapshots" / commit)
    shutil.copytree(tmp_path / "teacher", tmp_path / "models--org--teacher" / "snapshots" / commit)
    adapter = json.loads((train_resume_reload(row, tmp_path, config) / "adapter_config.json").read_text())
    assert (adapter["base_model_name_or_path"], adapter["revision"]) == ("org/tiny", commit)
    assert model_arguments(config.model.source, {})["revision"] == commit
    assert setup_of(config).tokenizer == str(snapshot)


def test_each_data_set_is_asked_for_at_its_own_revision(monkeypatch):
    monkeypatch.setattr("datasets.load_dataset", lambda path, revision, **_: [{"prompt": path, "answer": revision}])
    sets = {"a": HeldoutSet(path="org/a"), "b": HeldoutSet(path="org/b"), "c": HeldoutSet(path="org/c", revision="v3")}
    data = DataSection(source="hub", train="org/a", revision="v1", heldout_sets=sets)
    found = [
        next(source_rows(one, split)).answer for split in ("train", "heldout") for one in prompt_sources(data, split)
    ]
    assert found == ["v1", "v1", None, "v3"]
