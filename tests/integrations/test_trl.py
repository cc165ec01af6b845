"""TRL's real GRPOTrainer with the allocator: the example, what it trains on, and going on from a checkpoint."""

from __future__ import annotations

from importlib.metadata import version
from pathlib import Path

import pytest
import torch
from packaging.version import Version

from gvm_stream.integrations import versions
from tests.support import forks
from tests.support.effort import effort

SCRIPT = """
from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()
import gc

import torch
import trl
from datasets import Dataset
from transformers import AutoTokenizer, PrinterCallback

from examples.trl_grpo import TASK, questions, right
from gvm_stream.integrations.trl import GRPOTrainer

gc.freeze()  # the trainer asks for many collections


def trainer(folder, steps, reward=right, **options):
    arguments = trl.GRPOConfig(
        output_dir=folder, num_generations=4, per_device_train_batch_size=16, steps_per_generation=2,
        gradient_accumulation_steps=1, max_completion_length=3, max_steps=steps, use_cpu=True, bf16=False,
        gradient_checkpointing=False, save_steps=4, report_to=[], logging_strategy="no", disable_tqdm=True,
        scale_rewards="none",
    )
    made = GRPOTrainer(
        str(TASK / "model"), reward, arguments, Dataset.from_list(questions("train.jsonl")[:40]),
        processing_class=AutoTokenizer.from_pretrained(TASK / "model", padding_side="left"), **options,
    )
    made.remove_callback(PrinterCallback)
    return made
"""


def python(code: str) -> str:
    """Run it in a process of its own, because TRL changes the warnings and the threads of its process."""
    return forks.output("-c", SCRIPT + code)


def assert_passes(file: str, folder: Path) -> None:
    options = ["-q", "-Wignore", "-p", "no:cacheprovider", f"--basetemp={folder}"]
    assert " passed" in forks.output("-m", "pytest", *options, f"tests/support/{file}", timeout=580)


@pytest.mark.essential
def test_it_trains_on_the_allocators_advantages_and_continues_from_a_checkpoint(tmp_path: Path) -> None:
    out = python(f"""
seen = []
def reward(completions, prompts, answer, **_):
    seen.append([message["content"] for (message,) in prompts])
    return [float(i % 4 == 0) for i in range(len(answer))]
from gvm_stream.allocator import Rollouts, Settings
in_groups = Settings(policy="neyman")
made = trainer({str(tmp_path)!r}, 4, reward, allocation=in_groups)
finish, given = made._groups.finish, []
def spy(rewards, tokens, **more):
    given.append(finish(rewards, tokens, **more))
    return given[-1]
made._groups.finish = spy
prepare, used = made._generate_and_score_completions, []
def noted(inputs):
    output = prepare(inputs)
    used.append(output["advantages"].flatten())
    return output
made._generate_and_score_completions = noted
made.train()
for names, finished, advantages in zip(seen, given, used, strict=True):
    assert len(names) == 32
    assert all(len(set(names[i : i + 4])) == 1 for i in range(0, 32, 4))
    assert torch.allclose(advantages.double(), 7 / 8 * torch.from_numpy(finished.advantages).flatten())
    assert advantages.abs().sum() > 0
print(len(seen), made._groups.allocator.committed_steps, made.state.global_step)
made = trainer({str(tmp_path)!r}, 8, allocation=in_groups)
made.train(resume_from_checkpoint=True)
print(made._groups.allocator.committed_steps, made.state.global_step)
odd = []
def only_odd_vary(answer, **_):
    odd.extend(int(gold) % 2 for gold in answer)
    return [float(i % 2 and int(gold) % 2) for i, gold in enumerate(answer)]
selecting = Settings(policy="elimination", budget=Rollouts(rollouts=4), min_rollouts=4, shadow_uniform=0)
trainer({str(tmp_path / "selecting")!r}, 36, only_odd_vary, allocation=selecting, label_columns=["answer"]).train()
assert sum(odd[:160]) < 110 < 140 < sum(odd[-160:]), (sum(odd[:160]), sum(odd[-160:]))
try:
    GRPOTrainer("m", right, made.args, [], allocation=Settings(policy="neyman", budget=Rollouts(rollouts=12)))
except ValueError as error:
    print(str(error).partition(":")[0])
""")
    assert out.splitlines()[-3:] == ["2 2 4", "4 8", "32 completions do not make prompts of 12"]


@pytest.mark.timeout(600)
def test_the_options_of_trl_do_what_they_do_without_the_allocator(tmp_path: Path) -> None:
    assert_passes("trl_options.py", tmp_path)


def test_what_a_script_does_with_its_rows_takes_effect_or_is_refused(tmp_path: Path) -> None:
    assert_passes("trl_scripts.py", tmp_path)


@pytest.mark.skipif(Version(version("trl")) < Version("1.20"), reason="this TRL has no asynchronous trainer")
def test_the_asynchronous_loop_allocates(tmp_path: Path) -> None:
    assert_passes("trl_async_loop.py", tmp_path)


@pytest.mark.parametrize(
    ("found", "message"),
    [
        ("1.19.3", "trl 1.19.3 is too old for gvm-stream, which needs 1.20 or newer: pip install "),
        (None, "needs trl"),
    ],
)
def test_a_release_without_what_is_needed_gets_one_sentence(
    monkeypatch: pytest.MonkeyPatch, found: str | None, message: str
) -> None:
    def installed(name: str) -> str:
        if found is None:
            raise versions.PackageNotFoundError(name)
        return found

    monkeypatch.setattr(versions, "version", installed)
    with pytest.raises(ImportError, match=message):
        versions.check("trl", "1.20", "1.20")


def test_a_newer_release_is_tried_with_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "version", lambda _: "1.21.0.dev0")
    with pytest.warns(UserWarning, match=r"trl 1.21.0.dev0 is newer than 1.20, the newest tested"):
        versions.check("trl", "1.20", "1.20")
    monkeypatch.setattr(versions, "version", lambda _: "1.20.9")
    versions.check("trl", "1.20", "1.20")


def test_the_example_logs_what_the_rule_does_and_saves_a_model(tmp_path: Path) -> None:
    script = f"import os; from examples import trl_grpo; os.chdir({str(tmp_path)!r}); trl_grpo.main({effort(2, 150)})"
    assert "allocation/rollouts/mean" in forks.output("-c", script)
    assert (tmp_path / "runs/trl_grpo/model.safetensors").exists()


ON_TWO = """
import sys
from tests.support.trl_options import ROWS, build, mostly_dead, torch

options = {"own": {"allocation": "adaptive"}, "rewards": [mostly_dead], "rows": ROWS.repeat(6), "max_steps": 6}
options["shuffle_dataset"] = sys.argv[2] == "True"
for resume in (None, f"{sys.argv[1]}/checkpoint-3"):
    made = build(sys.argv[1], **options, num_generations=4, save_strategy="steps", save_steps=3, ddp_backend="gloo")
    made.train(resume)
    last = {name: value for name, value in made.state.log_history[-2].items() if name.startswith("allocation/")}
    seen = made._groups.state_dict(), last, [*made._logs["prompt"]], [*made._logs["advantages"]]
    torch.save(seen, f"{sys.argv[1]}/{made.accelerator.process_index}-{bool(resume)}.pt")
"""


@pytest.mark.long
@pytest.mark.parametrize("shuffle", [True, False])
def test_two_processes_have_the_same_allocator_and_resume_like_a_run_that_went_on(tmp_path: Path, shuffle) -> None:
    statuses, said = forks.on_two_ranks("-c", ON_TWO, tmp_path, shuffle)
    assert statuses == [0, 0], said
    first, *others = (torch.load(path, weights_only=False) for path in sorted(tmp_path.glob("*.pt")))
    assert (len(others), len(first[2]), any(first[3])) == (3, 16, True)
    assert all(other[1:] == first[1:] for other in others)
