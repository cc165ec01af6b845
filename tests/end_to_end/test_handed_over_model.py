"""The model that is handed over is the one that was evaluated, by every way out and in every type."""

from copy import deepcopy
from itertools import product
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM

from gvm_stream import TrainResult
from gvm_stream.api.model_objects import Origin, update
from gvm_stream.commands.cli import main
from gvm_stream.commands.eval_weights import as_whole_model
from gvm_stream.config.file import load_config, written
from gvm_stream.errors import ConfigError
from gvm_stream.learner.checkpoints.best_model import BestModel
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import weights_of
from gvm_stream.learner.model import load_and_shard
from gvm_stream.models.folder_files import description, write_description
from gvm_stream.stream.protocol.messages import Evaluated
from tests.support.effort import effort
from tests.support.matrix.rows import Row
from tests.support.matrix.short_run import STEPS, short_config, train

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

FAMILIES = effort(["Qwen2"], ["Qwen2", "Phi-3", "Qwen3-MoE"])
ROWS = [Row(f, dtype, weights=w) for f, dtype, w in product(FAMILIES, ("float32", "bfloat16"), ("full", "lora"))]
ROWS += effort([Row("Qwen3-MoE", "bfloat16")], [])  # its files hold the experts in another form than the model
ROWS += [Row("Qwen2", "float16", weights=weights) for weights in ("full", "lora")]
WAYS = [
    *product(("save_model", "export", "best", "object"), ("bfloat16", "float16", "float32")),
    *((way, None) for way in ("save_model", "best", "engine", "eval", "next run")),
]


def load(folder, dtype="float32"):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)


class Run:
    """A run whose updates are far below the resolution of bfloat16, in which its model's files are."""

    def __init__(self, row, folder):
        self.row, self.config = row, short_config(row, folder, "learner.lr=1e-5")
        self.base, self.folder = self.config.model.path, Path(self.config.run.dir)
        published = load_file(train(self.config).published[-1].weights.path)
        (self.folder / "config.json").write_bytes(written(self.config))
        best = BestModel(self.folder, self.config.eval, STEPS, lambda to: write_description(description(self.base), to))
        best.evaluated(Evaluated(newest=STEPS, best=STEPS))
        self.last, self.best = (self.folder / "checkpoints" / name for name in (f"step-{STEPS:06d}", "best"))
        self.result = TrainResult(self.folder, self.last, self.best, None, None, {})
        self.engine = type(load(self.base)).from_pretrained(
            None, config=AutoConfig.from_pretrained(self.base), state_dict=published, dtype=row.dtype
        )
        self.policy = self.read(self.last, "float32")
        """The model with the whole update."""

    def read(self, folder, dtype="auto"):
        if (folder / "adapter_config.json").exists():
            return PeftModel.from_pretrained(load(self.base), folder).merge_and_unload()
        return load(folder, dtype)

    def kept(self, model):
        start, policy, copy = (
            torch.cat([w.detach().flatten().float() for w in one.parameters()])
            for one in (load(self.base), self.policy, model)
        )
        return float((copy - start) @ (policy - start) / (policy - start).square().sum())


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return {row: Run(row, tmp_path_factory.mktemp("run")) for row in ROWS}


def handed_over(run, way, dtype, out):
    match way, dtype:
        case "engine", _:
            return run.engine
        case "best", None:
            return run.read(run.best, run.row.dtype)
        case "next run", _:
            keys = {"model.path": str(run.last), "learner.lora_rank": 0}
            model = load_and_shard(str(run.last), load_config(run.folder, keys), Ranks())
            model.load_state_dict(weights_of(model, run.row.dtype), strict=False)
            return model
        case "eval", _:
            with as_whole_model(run.config, run.last) as whole:
                return deepcopy(load(whole.model.path, run.row.dtype))  # its files go
        case "save_model", _:
            return run.read(run.result.save_model(out, *[dtype] * bool(dtype)))
        case "object", _:
            update(model := load(run.base, dtype), Origin(run.base), run.last, run.row.dtype)
            model.generation_config.do_sample = True  # or transformers would refuse to save its temperature
            model.save_pretrained(out)
        case _:
            assert main(["export", str(run.folder), str(out), f"--dtype={dtype}", *["--best"] * (way == "best")]) == 0
    return run.read(out)


@pytest.mark.parametrize(("way", "dtype"), WAYS)
@pytest.mark.parametrize("row", ROWS, ids=str)
def test_every_way_out_keeps_the_update_or_says_that_bfloat16_would_lose_it(runs, row, way, dtype, tmp_path, capsys):
    run = runs[row]
    model = handed_over(run, way, dtype, tmp_path / "out")
    assert run.kept(model) == pytest.approx(1, abs=0.1)
    if dtype and way != "object":
        said = capsys.readouterr()
        assert "% of the update" in said.out
        assert (run.kept(model.bfloat16()) < 0.8) == ("loading this export in bfloat16" in said.err)
    as_engine = dtype != "float16" if row.weights == "full" else dtype == row.dtype and way != "object"
    if row.dtype == "bfloat16" and as_engine:
        pairs = zip(model.parameters(), run.engine.parameters(), strict=True)
        most = max((own != evaluated).float().mean() for own, evaluated in pairs)
        assert most <= (1e-3 if row.weights == "lora" else 0)


@pytest.mark.parametrize(("old", "new"), [*product(ROWS[:2], repeat=2)], ids=str)
def test_a_used_folder_ends_with_the_new_model_and_the_users_own_files(runs, old, new, tmp_path):
    def files(folder):
        return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}

    used = runs[old].result.save_model(tmp_path / "used")
    stale = (
        "pytorch_model.bin",
        "model-00001-of-00002.safetensors",
        "model.safetensors.index.json",
        "added_tokens.json",
    )
    own = ("README.md", "report.json", "train.py", "vectors.safetensors", "tokenizer_notes.txt", "old/config.json")
    (used / "old").mkdir()
    for name in (*stale, *own):
        (used / name).write_text("{}")
    expected = files(runs[new].result.save_model(tmp_path / "new")) | dict.fromkeys(own, b"{}")
    assert files(runs[new].result.save_model(used)) == expected


def test_what_a_run_or_another_program_needs_is_not_overwritten(runs, tmp_path):
    run = runs[ROWS[1]]
    (tmp_path / "config.json").write_text('{"port": 80}')
    for folder, words in (
        (run.base, "base model"),
        (run.last, "checkpoint of a run"),
        (tmp_path, "not that of a model"),
    ):
        with pytest.raises(ConfigError, match=words):
            run.result.save_model(folder)
    with pytest.raises(ConfigError, match="dtype = 'int8' in save_model"):
        run.result.save_model(tmp_path / "new", "int8")
