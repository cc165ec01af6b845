"""`gvm_stream.train` and its result."""

from __future__ import annotations

import json
import re
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from gvm_stream.api.arguments import HELD_OUT as HELD_OUT
from gvm_stream.api.arguments import Arguments, Translated, translate
from gvm_stream.api.calls import (
    CALL,
    CODE,
    INCIDENTAL,
    LENGTH,
    OF_FILE,
    CallRecord,
    Match,
    as_overrides,
    call_of,
    find_run,
    in_folder,
    kept_evaluation,
)
from gvm_stream.api.inputs import Data, Reward
from gvm_stream.api.staging import InputFiles, staging_folder
from gvm_stream.attempts import note_releases
from gvm_stream.broker.resuming import FIXED, SPOOL
from gvm_stream.config import Config
from gvm_stream.config.dotted_keys import defaults, implied_keys, values_of
from gvm_stream.config.file import load_config
from gvm_stream.data.context_window import forget_models
from gvm_stream.data.images.staged import move_staged_images
from gvm_stream.display.progress import ExtraOutput
from gvm_stream.errors import ConfigError, DataError, GvmStreamError, StreamError, plain
from gvm_stream.files import checkpoint_folders
from gvm_stream.forks.owner import WITH_PROCESSORS, fork_server
from gvm_stream.memory_needs import shape_of
from gvm_stream.program import importing
from gvm_stream.runner.gpus.placement import openmp_for
from gvm_stream.runner.run import already_done, check_address, check_run, free_folder, supervise
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.unmatched import hidden_meanwhile
from gvm_stream.verify.reward_function import forget_functions
from gvm_stream.wire.report import rows_by_reason

if TYPE_CHECKING:
    from torch.nn import Module

OUTPUT_DIR = "runs/train"


@dataclass(frozen=True)
class TrainResult:
    """A finished run."""

    run_dir: Path
    model_path: Path
    """The last checkpoint, which transformers loads, or peft if it is an adapter."""
    best_model_path: Path
    """The model with the highest held-out accuracy, or reward where nothing is a success."""
    accuracy_before: float | None
    accuracy_after: float | None
    report: dict[str, Any] = field(repr=False)
    """The content of report.json."""
    left_out: dict[str, int] = field(default_factory=dict)
    """Number of rows that were left out or changed, by reason. `report["left_out"]` has the details."""
    reward_before: float | None = None
    """Mean held-out reward before training."""
    reward_after: float | None = None

    def save_model(self, output_dir: str | PathLike[str] | None = None) -> Path:
        """Export the last model, or its adapter if it has one, over what a folder holds, and return the folder. By
        default, and in the place of a run directory, which has a config.json of its own, it is `run_dir/model`."""
        from gvm_stream.runner.export import export

        folder, config = Path(output_dir or self.run_dir).absolute(), load_config(self.run_dir)
        if (folder / "report.json").is_file():
            folder = self.run_dir / "model"
        with hidden_meanwhile():
            export(config, self.run_dir, folder, adapter=bool(config.learner.lora_rank), overwrite=True)
        return folder


def train(
    model: str | PathLike[str] | Module,
    data: Data | Mapping[str, Data] | None = None,
    reward: Reward | None = None,
    *,
    recipe: str | None = None,
    eval_data: Data | None = None,
    output_dir: str | PathLike[str] = OUTPUT_DIR,
    resume: bool = False,
    config: Mapping[str, object] | None = None,
    args: object = None,
    peft_config: object = None,
    show_prints: bool = False,
    show_completions: int = 0,
    **keys: object,
) -> TrainResult:
    """Train a model (a folder, a hub name or an object) on `data` (a `Dataset`, a list of dicts, a file or a hub name).

    `reward` is a function, the name of a verifier, a list of them, or a dict of them with their weights. `keys` are
    keys of the configuration without their section (`steps=50`, `lr=1e-6`), fields of TRL's `GRPOConfig`, or arguments
    of its trainer; `config` has any key by its whole name (`{"eval.temperature": 0}`). `args` is a `GRPOConfig`, and
    `peft_config` a `LoraConfig`. What is not given is decided as by `gvm-stream init`. A number is added to an
    `output_dir` that is taken. With `resume`, the run that this call has made there goes on, if there is one.
    `show_prints` shows what reward functions print, and `show_completions` so many rollouts of recent batches.

    Raise a `GvmStreamError` if the run fails, or if it is refused, which changes no file. On an interrupt, the run
    saves a checkpoint and ends in order, and then KeyboardInterrupt is raised.
    """
    asked = None if output_dir is OUTPUT_DIR else output_dir
    arguments = Arguments(model, data, reward, eval_data, recipe, asked, resume, config, args, peft_config, keys)
    extra = ExtraOutput(show_prints, show_completions)
    for forget in (forget_functions, forget_models, shape_of.cache_clear):  # the user may have corrected files
        forget()
    with hidden_meanwhile(), _in_the_words_of_python():
        with staging_folder(Path(output_dir).absolute()) as staging:
            given = translate(arguments, staging)
            wanted = Path(given.output_dir or OUTPUT_DIR).absolute()
            call = call_of(given.keys, given.code, wanted)
            match = find_run(call, given.keys, wanted) if given.resume else None
            if given.checkpoint and not (
                match and Path(given.checkpoint).resolve().is_relative_to(match.folder.resolve())
            ):
                raise ConfigError(
                    f"resume_from_checkpoint = {given.checkpoint!r} is not in the run of this call; expected True and "
                    "the output_dir of that run, or the checkpoint as the model of a new run"
                )
            folder = match.folder if match else free_folder(wanted)
            inputs = InputFiles(folder)
            inputs.take(staging)
        given.keys = in_folder(given.keys, folder)
        extra = extra if show_completions else ExtraOutput(show_prints, given.show_completions)
        with fork_server(openmp_for(_given_threads(given.keys)), WITH_PROCESSORS):  # it imports during the checks
            interrupted = _run(given, call, match, inputs, extra)
        if interrupted:
            raise KeyboardInterrupt(f"the run in {folder} is stopped; the same call with resume=True goes on with it")
        result = _result(folder)
        if given.origin:
            from gvm_stream.api.model_objects import update

            update(model, given.origin._replace(source=str(given.keys["model.path"])), result.model_path)
    return result


def _run(given: Translated, call: CallRecord, match: Match | None, inputs: InputFiles, extra: ExtraOutput) -> bool:
    """Run to the end, and return True if the run was interrupted. The `inputs` stay only if it has started."""
    folder, kept = inputs.folder.parent, False
    try:
        sys.stdout.writelines(f"{plain(note)}\n" for note in given.notes)
        settings = _continued(given.keys, match, inputs) if match else _decided(given.keys, inputs)
        settings = settings if "stream.address" in given.keys else _on_free_port(settings)
        if match and (done := already_done(settings, folder)):
            _require_result(match, done)
            sys.stdout.write(f"{done}\n")
            return False
        resume = folder if match else None
        start = check_run(settings, resume, decided=not match)
        start.changes.extend([CODE] if match and CODE in match.changed else [])
        asked = match.before.output_dir if match and match.before else call.output_dir
        inputs.write(CALL.name, msgspec.json.encode(msgspec.structs.replace(call, output_dir=asked)))
        if match:  # a new run does this when it prepares its prompts
            move_staged_images(folder)
        kept = True
        return bool(
            supervise(settings, start, resume=resume, plain=not sys.stdout.isatty(), embedded=True, extra=extra)
        )
    except DataError:
        kept = kept and (folder / SPOOL).exists()
        raise
    finally:
        if not kept:
            inputs.undo()


def _given_threads(keys: Mapping[str, object]) -> int:
    """Return the least number of threads that compute in the run of these keys, which are not checked yet."""
    values = (keys.get(key) for key in ("learner.threads", "learner.ranks", "producer.threads", "run.producers"))
    of_rank, ranks, of_producer, producers = (value if isinstance(value, int) else 1 for value in values)
    return of_rank * (ranks or 1) + of_producer * producers


def _result(folder: Path) -> TrainResult:
    report = json.loads((folder / "report.json").read_bytes())
    last, best = checkpoint_folders(folder / "checkpoints")[-1][1], folder / "checkpoints" / "best"
    accuracies = report["heldout_before"], report["heldout_after"]
    before, after = report.get("heldout_reward", accuracies)  # the accuracy of older reports is the mean reward
    best = best if best.is_dir() else last
    return TrainResult(folder, last, best, *accuracies, report, rows_by_reason(report), before, after)


def _decided(keys: Mapping[str, object], inputs: InputFiles) -> Config:
    file, others = inputs.folder / "run.toml", dict(keys)
    model, data = str(others.pop("model.path")), str(others.pop("data.train"))
    with importing():
        draft = decide(model, data, as_overrides(others), out=file)
    sys.stdout.writelines(f"{plain(note)}\n" for note in draft.notes)
    inputs.write(file.name, draft.text().replace("on the command line", "to gvm_stream.train").encode())
    return load_config(file)


def _continued(keys: Mapping[str, object], match: Match, inputs: InputFiles) -> Config:
    """Return the configuration with which a run goes on. What the last call gave and this one does not is gone."""
    folder, before = match.folder, match.before.keys if match.before else {}
    stored = values_of(load_config(folder))
    if not (folder / SPOOL).exists():
        return _decided(keys, inputs)
    # A data file may have moved. Its content is the same, and the run has its prompts.
    files = {key: stored[key] for key in ("data.train", "data.heldout") if before.get(key, "").startswith(OF_FILE)}
    if match.before and {*match.changed} - {CODE}:
        named = tuple(key for key in stored if any(f"{one}.".startswith(f"{key}.") for one in (*before, *keys)))
        decided = {key: value for key, value in stored.items() if key.startswith(FIXED) and key not in named}
        kept = {key: stored[key] for key in ("learner.lora_rank", "data.images")}  # whatever would fit here
        _decided({**kept, **kept_evaluation(stored, before), **keys}, inputs)
        return load_config(inputs.folder / "run.toml", as_overrides(decided | files))
    usual = {**defaults(), **implied_keys(keys)}
    reset = {key: usual[key] for key in (*LENGTH, *before) if key.startswith(INCIDENTAL) and key in usual}
    return load_config(folder, as_overrides({**reset, **keys, **files}))


def _require_result(match: Match, done: str) -> None:
    """Raise ConfigError unless the result of a run that has nothing left to do is that of this call."""
    if match.changed:
        raise ConfigError(
            f"{done}, but this call changes {' and '.join(match.changed)}; expected a larger budget to go on with "
            "that, or resume=False for a new run"
        )
    report = match.folder / "report.json"
    if not report.is_file() or json.loads(report.read_bytes())["outcome"] != "finished":
        raise ConfigError(f"{done}, but it has not finished; expected a budget that it has not used up")


@contextmanager
def _in_the_words_of_python() -> Iterator[None]:
    try:
        yield
    except GvmStreamError as error:
        text = re.sub(r"on the command line for /.*?/(inputs/run\.toml|config\.json)", "in the call", error.args[0])
        error.args = (re.sub("gvm-stream run --resume (/.*)", lambda at: f"output_dir={at[1]!r}, resume=True", text),)
        raise
    except Exception as error:
        note_releases(error)
        raise


def _on_free_port(config: Config) -> Config:
    """Move the run to a free port, since another notebook may have a run on the usual port."""
    try:
        check_address(config.stream)
    except (ConfigError, StreamError):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            stream = msgspec.structs.replace(config.stream, address=f"tcp://127.0.0.1:{probe.getsockname()[1]}")
        return msgspec.structs.replace(config, stream=stream)
    return config
