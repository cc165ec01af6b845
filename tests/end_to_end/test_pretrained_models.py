"""No check refuses a healthy model. Real weights round far more than the random ones of the other tests."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.support.stream_processes import report, started, steady

pytestmark = [pytest.mark.long, pytest.mark.stream, pytest.mark.timeout(900)]

MODELS = (
    "EleutherAI/pythia-14m",
    "EleutherAI/pythia-31m",
    "EleutherAI/pythia-70m",
    "distilbert/distilgpt2",
    "openai-community/gpt2",
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    "HuggingFaceTB/SmolLM2-360M-Instruct",
    "HuggingFaceTB/SmolVLM-256M-Instruct",
)
ADAPTER = {"learner__lora_rank": "2", "producer__weights": "adapter"}
"""Keys that spare the larger models gigabytes of optimiser state and weights."""


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    for large in ("checkpoints", "weights"):
        shutil.rmtree(tmp_path / "run" / large, ignore_errors=True)


def train_two_batches(folder: Path, model: str, **keys: str) -> str:
    """Return the output of a run in which no check has objected."""
    rows = [json.dumps({"prompt": f"After {n} comes", "answer": str(n + 1)}) for n in range(6)]
    for name, part in ("train", rows[1:]), ("heldout", rows[:1]):
        (folder / f"{name}.jsonl").write_text("\n".join(part))
        keys[f"data__{name}"] = str(folder / f"{name}.jsonl")
    (config := folder / "run.toml").write_text(f'run.steps = 2\nmodel.path = "{model}"\ndata.max_prompt_tokens = 64')
    keys |= {"allocation__prompts_per_step": "2", "allocation__policy": "uniform", "allocation__max_lag": "0"}
    keys |= {"data__format": "chat" if "Instruct" in model else "raw"}
    keys |= {"sampling__max_tokens": "4", "sampling__temperature": "1", "eval__prompts": "1", "producer__slots": "9"}
    with started(["run", str(config), *steady(folder, stream__silence_s="300", **keys)], folder / "out") as run:
        assert run.wait(800) == 0
        logs = "".join(file.read_text() for file in (folder / "run" / "logs").iterdir())
        for objection in ("quarantined", "has turned off", "could not be checked", "max_logprob_mismatch"):
            assert objection not in logs
        assert report(folder)["final_version"] == 2
    return (folder / "out").read_text()


@pytest.mark.parametrize("model", MODELS)
def test_a_pretrained_model_trains_two_batches(folder: Path, model: str) -> None:
    train_two_batches(folder, model, **(ADAPTER if "Smol" in model else {}))


@pytest.mark.vllm
@pytest.mark.parametrize(("size", "dtype"), [("14m", "bfloat16"), ("70m", "float32")])
def test_vllm_may_round_in_its_own_way(folder: Path, size: str, dtype: str) -> None:
    train_two_batches(folder, f"EleutherAI/pythia-{size}", model__dtype=dtype, producer__engine="vllm")


def test_a_model_that_bfloat16_rounds_coarsely_trains_with_a_warning(folder: Path) -> None:
    assert "rounds the log-probs" in train_two_batches(folder, "EleutherAI/pythia-70m", model__dtype="bfloat16")


def test_transformers_loads_the_best_adapter_with_its_tokenizer(folder: Path) -> None:
    """Only config.json, which an adapter must not have, tells the class of this model's tokenizer."""
    train_two_batches(folder, "distilbert/distilgpt2", **ADAPTER)
    best = folder / "run" / "checkpoints" / "best"
    assert AutoTokenizer.from_pretrained(best).eos_token == "<|endoftext|>"
    model = AutoModelForCausalLM.from_pretrained(best)
    assert any(weight.any() for name, weight in model.named_parameters() if "lora_B" in name)
