"""Exports and checkpoints, as other programs read them."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

from gvm_stream.commands.cli import main
from gvm_stream.config.file import written
from gvm_stream.learner.checkpoints.save_and_load import complete_checkpoints
from gvm_stream.models.stochastic_rounding import rounded
from gvm_stream.tasks.data.prompt_store import save_prompt_set
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from tests.support import ROOT
from tests.support.families import TOKENIZER
from tests.support.matrix.rows import Row
from tests.support.matrix.short_run import short_config, train

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

TOKENS = torch.arange(5, 25)[None]

WEIGHTS = "model.safetensors"
CARD = {"README.md", "gvm_stream.json"}


def edit(file, **values):
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def small_files(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file() and path.name != WEIGHTS}


def layout(folder):
    return {name: (tensor.dtype, tensor.shape) for name, tensor in load_file(folder / WEIGHTS).items()}


def trained(config, **script):
    train(config, **script)
    folder = Path(config.run.dir)
    (folder / "config.json").write_bytes(written(config))
    return folder


def exported(run, out, *flags):
    assert main(["export", str(run), str(out), *flags]) == 0
    return out


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    config = short_config(Row("Qwen2", weights="lora"), tmp_path_factory.mktemp("export"), "learner.lr=1e-2")
    return trained(config), config.model.path


@torch.no_grad()
def test_the_merged_model_has_the_original_type_and_computes_what_the_adapter_does(run, tmp_path):
    folder, base = run
    for out, flags in (("merged", []), ("exact", ["--dtype=float32"]), ("adapter", ["--adapter"])):
        assert main(["export", str(folder), str(tmp_path / out), *flags]) == 0
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "merged", dtype="auto").dtype == torch.bfloat16
    start = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    before = start(TOKENS).logits
    adapted = PeftModel.from_pretrained(start, tmp_path / "adapter")(TOKENS).logits
    assert (adapted - before).abs().max() > 1e-2
    torch.testing.assert_close(
        AutoModelForCausalLM.from_pretrained(tmp_path / "exact")(TOKENS).logits, adapted, atol=1e-4, rtol=0
    )
    assert not list(tmp_path.rglob("trainer")) + list(tmp_path.glob(".*"))


def test_nothing_is_overwritten_and_a_missing_model_is_named(run, tmp_path, capsys):
    (tmp_path / "notes.txt").write_text("mine")
    assert main(["export", str(run[0]), str(tmp_path)]) == 2
    assert main(["export", str(run[0]), str(tmp_path / "best"), "--best"]) == 2
    first, second = capsys.readouterr().err.splitlines()
    assert "exists and is not overwritten" in first
    assert second.endswith("has no evaluated model yet")
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]


@pytest.fixture(scope="module")
def full_run(tmp_path_factory):
    """All weights are trained, from a model that transformers 4 saved. Its files do not name the end of a turn, and its
    weights have a tied tensor twice, one in float32, and one that transformers does not load."""
    folder = tmp_path_factory.mktemp("full")
    config = short_config(Row("Qwen2"), folder, "data.system=1+1", "learner.lr=1e-2")
    base = Path(config.model.path)
    settings = json.loads((base / "config.json").read_text())
    settings |= {"torch_dtype": settings.pop("dtype"), "rope_theta": settings.pop("rope_parameters")["rope_theta"]}
    (base / "config.json").write_text(json.dumps(settings | {"eos_token_id": 0, "unknown": [1]}, indent=3))
    edit(base / "generation_config.json", eos_token_id=0)
    edit(base / "tokenizer_config.json", eos_token="<|pad|>", extra_special_tokens=["<|end|>"], padding_side="left")
    weights = load_file(base / WEIGHTS)
    weights |= {"lm_head.weight": weights["model.embed_tokens.weight"].clone(), "mtp.fc.weight": torch.ones(2)}
    save_file(weights | {"model.norm.weight": weights["model.norm.weight"].float()}, base / WEIGHTS, {"format": "pt"})
    (base / "README.md").write_text("---\nlicense: mit\n---\n# Base\n")
    for name in ("LICENSE", "modeling_own.py", "pytorch_model.bin", "pytorch_model.bin.index.json", ".env"):
        (base / name).write_text("{}")
    texts = [f"<|user|>Add: {sum_}" for sum_ in ("1+2", "7+1", "1+3")]
    tokens = [torch.tensor(AutoTokenizer.from_pretrained(base).encode(text), dtype=torch.int32) for text in texts]
    prompts = tuple(Prompt(id="train-1", text="", tokens=one.numpy().tobytes(), answer="") for one in tokens)
    save_prompt_set(PromptSet(train=prompts, heldout=(), bad_rows=(), end_tokens=()), folder / "run/prompts.msgpack")
    return trained(config), base


def test_an_export_has_the_files_of_the_original_and_all_end_tokens(full_run, tmp_path):
    run, base = full_run
    original, found = small_files(base), small_files(exported(run, tmp_path / "out"))
    assert original.keys() - found.keys() == {"pytorch_model.bin", "pytorch_model.bin.index.json", ".env"}
    assert {name for name in found if found[name] != original.get(name)} == {*CARD, "generation_config.json"}
    assert json.loads(found["generation_config.json"]) == {"eos_token_id": [0, 3], "temperature": 0.6}


def test_a_checkpoint_differs_from_the_export_in_its_dtype_only(full_run, tmp_path):
    out = small_files(exported(full_run[0], tmp_path / "out"))
    out["config.json"] = out["config.json"].replace(b"bfloat16", b"float32")
    assert out.items() <= small_files(full_run[0] / "checkpoints" / "step-000004").items()


def test_an_export_has_trained_values_under_the_names_and_dtypes_of_the_original(full_run, tmp_path):
    run, base = full_run
    assert layout(exported(run, tmp_path / "out")) == layout(base)
    found, expected = load_file(tmp_path / "out" / WEIGHTS), load_file(run / "checkpoints" / "step-000004" / WEIGHTS)
    expected |= {"lm_head.weight": expected["model.embed_tokens.weight"], "mtp.fc.weight": torch.ones(2)}
    assert all(torch.equal(tensor, rounded(expected[name], tensor.dtype)) for name, tensor in found.items())
    half = exported(run, tmp_path / "half", "--dtype=float16")
    assert {dtype for dtype, _ in layout(half).values()} == {torch.float16}
    assert json.loads((half / "config.json").read_text())["torch_dtype"] == "float16"


def test_an_export_states_how_its_prompts_were_formatted(full_run, tmp_path, capsys):
    out = exported(full_run[0], tmp_path / "out")
    assert "  System prompt: 1+1\n" in capsys.readouterr().out
    record, card = json.loads((out / "gvm_stream.json").read_text()), (out / "README.md").read_text()
    assert (record["system"], record["prompt_prefix"].strip()) == ("1+1", "<|user|>Add:")
    assert card.startswith("---\nlicense: mit\n---\n")
    assert card.endswith("# Base\n")
    assert "\n1+1\n" in card


def test_a_run_from_an_export_states_its_own_template_and_prompts(full_run, tmp_path, capsys):
    first = exported(full_run[0], tmp_path / "first")
    edit(first / "tokenizer_config.json", chat_template=(first / "chat_template.jinja").read_text())
    (template := tmp_path / "own.jinja").write_text("{{ tone }}{% for m in messages %}{{ m.content }}{% endfor %}")
    own = [f"model.path={first}", f"data.chat_template={template}", "data.chat_template_kwargs.tone=dry", "data.train="]
    sets = [f"data.train_sets.{name}.{key}" for name in "ab" for key in ("path=rows.jsonl", f"system=be {name}")]
    out = exported(trained(short_config(Row(), tmp_path, *own, *sets)), tmp_path / "second")
    assert AutoTokenizer.from_pretrained(out).chat_template == template.read_text()
    assert json.loads((out / "tokenizer_config.json").read_text())["chat_template"] == template.read_text()
    card, said = (out / "README.md").read_text(), capsys.readouterr().out
    assert all(text in card and text in said for text in ("be a", "be b", '{"tone": "dry"}'))
    assert "1+1" not in card


def test_the_export_of_a_model_whose_original_is_gone_has_its_files(full_run, tmp_path, capsys):
    run, base = full_run
    out = exported(run, tmp_path / "out", f"--model.path={tmp_path / 'gone'}", "--dtype=bfloat16")
    assert (out / "config.json").read_bytes() == (base / "config.json").read_bytes()
    assert "has no safetensors files of this model" in capsys.readouterr().err


def test_an_edited_base_path_stops_neither_resume_nor_export_and_other_edits_are_named(run, tmp_path, caplog):
    root = shutil.copytree(run[0], tmp_path / "run") / "checkpoints"
    file = root / "step-000004" / "adapter_config.json"
    edit(file, base_model_name_or_path=str(tmp_path / "elsewhere"))
    assert complete_checkpoints(root)[0].step == 4
    assert layout(exported(root.parent, tmp_path / "out")) == layout(Path(run[1]))
    edit(file, lora_alpha=7)
    assert 4 not in [checkpoint.step for checkpoint in complete_checkpoints(root)]
    assert "adapter_config.json has lora_alpha = 7, expected" in caplog.text


def test_a_checkpoint_of_71eaae2_is_exported_with_the_files_of_the_original(tmp_path):
    config = short_config(Row(), tmp_path, f"model.path={TOKENIZER}", "learner.lora_rank=2")
    (run := tmp_path / "run").mkdir()
    subprocess.run(["tar", "-xJf", ROOT / "tests/stored/lora-71eaae2.tar.xz", "-C", run], check=True)
    (run / "config.json").write_bytes(written(config))
    edit(run / "checkpoints" / "step-000002" / "adapter_config.json", base_model_name_or_path="/elsewhere")
    assert len(complete_checkpoints(run / "checkpoints")) == 1
    for out in (exported(run, tmp_path / "merged"), exported(run, tmp_path / "adapter", "--adapter")):
        lacking = {name for name, _ in small_files(TOKENIZER).items() - small_files(out).items()}
        assert lacking == ({"config.json"} if out.name == "adapter" else set())
        assert small_files(out).keys() >= CARD
        assert GenerationConfig.from_pretrained(out).eos_token_id == 3
