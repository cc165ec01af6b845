"""A run with images whose producer has another folder and only its own key, and the commands on what it leaves."""

import json
import re
import shutil
from base64 import b64decode
from io import BytesIO
from pathlib import Path

import pytest
from PIL import Image
from transformers import AutoProcessor

from gvm_stream.broker.main import prepare
from gvm_stream.broker.resume.allowed_changes import check_resume
from gvm_stream.commands.cli import main
from gvm_stream.commands.doctor.trial import trial
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.runner.display.report.page import render
from gvm_stream.stream.protocol.keys import create_keys
from tests.support.families import save_family
from tests.support.gate import Gate
from tests.support.stream_processes import TIMEOUT_S, assert_account_sums, overrides, report, started
from tests.support.vision import picture

pytestmark = [pytest.mark.stream, pytest.mark.usefixtures("quick_start")]

STEPS = 6
REWARD = """
import zlib

def checksum(completions, image):
    return [zlib.crc32(f"{text} {one.width}".encode()) / 2**32 for text, one in zip(completions, image)]
"""
"""Rewards differ wherever responses do, so that a batch has a signal although it has only four rollouts."""


def rows(folder, seeds):
    folder.mkdir(parents=True)
    for seed in seeds:
        picture(seed, (400, 200)).save(folder / f"{seed}.png")
    lines = [
        json.dumps({"prompt": "1+1", "answer": "2", "image": {"bytes": None, "path": f"{seed}.png"}}) for seed in seeds
    ]
    (folder / "rows.jsonl").write_text("\n".join(lines))
    return str(folder / "rows.jsonl")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """The allocator is killed after two batches, and resumed without the data."""
    folder = tmp_path_factory.mktemp("images")
    create_keys(folder / "keys")
    shutil.copytree(folder / "keys", folder / "own", ignore=shutil.ignore_patterns("[alo]*.secret"))
    (folder / "reward.py").write_text(REWARD)
    keys = {
        "model.path": str(save_family("Idefics3", folder / "model")),
        "data.train": rows(folder / "data" / "train", range(24)),
        "data.heldout": rows(folder / "data" / "heldout", range(48, 52)),
        "data.max_prompt_tokens": 64,
        "data.images": True,
        "data.processor_kwargs": {"do_image_splitting": False},
        "verifier.kind": "python",
        "verifier.function": f"{folder / 'reward.py'}:checksum",
        "verifier.overlong.mode": "score",
        "verifier.success_threshold": 0.5,
        "sampling.max_tokens": 4,
        "allocation.prompts_per_step": 2,
        "learner.lora_rank": 2,
        "run.steps": STEPS,
    }
    (folder / "given.json").write_text(json.dumps(nested(keys)))
    shared = overrides(folder, stream__keys=str(folder / "keys"))
    shared = [one for one in shared if not one.startswith(("--data.", "--allocation."))]
    given = [f"--config={folder / 'given.json'}", *shared]
    apart = [f"--run.dir={folder / 'other'}", f"--stream.keys={folder / 'own'}"]
    with (
        started(["learner", *given], folder / "learner.log") as learner,
        started(["producer", *given, *apart], folder / "producer.log") as producer,
    ):
        with Gate(folder) as gate, started(["allocator", *given], folder / "first.log"):
            gate.hold(2)
        shutil.rmtree(folder / "data")
        with started(["allocator", "--resume", *given], folder / "second.log") as allocator:
            assert [process.wait(TIMEOUT_S) for process in (allocator, learner, producer)] == [0, 0, 0]
    return folder / "run"


def printed(capsys, *arguments):
    assert main([*map(str, arguments), "--json"]) == 0
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


@pytest.mark.essential
def test_the_run_ends_and_the_producer_has_fetched_only_the_images_that_it_needed(run):
    found = report(run.parent)
    assert (found["outcome"], found["steps"]) == ("finished", STEPS)
    assert found["final_version"] > STEPS / 2
    assert_account_sums(found)
    stored, fetched = ({one.read_bytes() for one in host.glob("images/*/*")} for host in (run, run.with_name("other")))
    assert fetched < stored
    assert len(fetched) > STEPS


def test_rollouts_and_prompts_name_the_image_and_the_report_shows_it(run, capsys):
    (path,) = printed(capsys, "rollouts", run)[0]["images"]
    assert Path(path).is_file()
    assert "[image images/" in printed(capsys, "prompts", run)[0]["prompt"]
    shown = set(re.findall('<img src="data:image/jpeg;base64,(.*?)"', render(report(run.parent), "run")))
    assert [Image.open(BytesIO(b64decode(one))).size for one in shown] == [(128, 64)] * 4


def test_eval_takes_the_stored_images_or_other_data(run, tmp_path, capsys):
    stored, other = sorted(run.glob("images/*/*")), rows(tmp_path / "other", range(60, 63))
    assert printed(capsys, "eval", run)[0]["samples"] == 4
    assert printed(capsys, "eval", run, f"--data.heldout={other}")[0]["samples"] == 3
    assert sorted(run.glob("images/*/*")) == stored


@pytest.mark.parametrize("form", ["--last", "--best", "--adapter"])
def test_an_export_has_the_processor_of_the_run(run, tmp_path, form):
    assert main(["export", str(run), str(tmp_path), form]) == 0
    assert AutoProcessor.from_pretrained(tmp_path).image_processor.do_image_splitting is False


def test_eval_and_export_find_the_checkpoints_of_a_learner_with_its_own_directory(run, tmp_path, capsys):
    copy, own = shutil.copytree(run, tmp_path / "run"), tmp_path / "learner"
    shutil.move(copy / "checkpoints", own / "checkpoints")
    assert main(["export", str(copy / "config.json"), str(tmp_path / "out")])
    assert "give it as --run.dir" in capsys.readouterr().err
    assert printed(capsys, "eval", copy, f"--run.dir={own}")[0]["samples"] == 4
    for given, used in ((copy, own), (run, run)):
        assert main(["export", str(given), str(tmp_path / f"of-{used.name}"), f"--run.dir={own}"]) == 0
        out, err = capsys.readouterr()
        assert (out.startswith(f"{used}/checkpoints/"), "is not used" in err) == (True, used != own)


@pytest.mark.parametrize("change", ["data.processor_kwargs={image_seq_len=4}", "learner.train_vision_encoder=true"])
def test_the_settings_of_images_cannot_change_on_resuming(run, change):
    with pytest.raises(ConfigError, match=f"cannot be resumed with {change.partition('=')[0]}"):
        check_resume(load_config(run, [change]), run)


def test_a_preparation_that_fails_leaves_the_prompts_of_the_run(run, tmp_path):
    copy = shutil.copytree(run, tmp_path / "run")
    with pytest.raises(DataError, match="does not exist"):
        prepare(load_config(copy, ["data.max_prompt_tokens=60"]), copy)
    assert len(prepare(load_config(copy), copy).train) == 24


def test_eval_names_a_damaged_image(run, tmp_path, capsys):
    for file in shutil.copytree(run, tmp_path / "run").glob("images/*/*"):
        file.write_bytes(b"cut")
    assert main(["eval", str(tmp_path / "run")])
    assert "is damaged" in capsys.readouterr().err


def test_a_lost_image_is_named_before_resuming(run, tmp_path):
    copy = shutil.copytree(run, tmp_path / "run")
    (lost := next(copy.glob("images/*/*"))).unlink()
    with pytest.raises(DataError, match=f"lacks 1 of its 28 images, such as {lost} of prompt"):
        check_resume(load_config(copy), copy)


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "words"), [(10**9, "for an image"), (0, "for text alone")])
def test_the_trial_of_doctor_has_an_image_if_it_takes_the_model_itself(run, monkeypatch, limit, words):
    monkeypatch.setattr("gvm_stream.commands.doctor.trial.MAX_PARAMETERS", limit)
    finding = trial(load_config(run))
    assert (finding.result, words in finding.found) == ("ok", True), finding
