"""Decides whether a run can be continued, and with which configuration, before anything is changed or started."""

from __future__ import annotations

import logging
import math
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgspec

from gvm_stream.broker.contents import model_checksums
from gvm_stream.broker.evaluation.comparability import reward_settings
from gvm_stream.broker.fingerprints.run import (
    RunChanges,
    RunFingerprints,
    compare_with_run,
    fingerprints_of,
)
from gvm_stream.broker.stopping.budgets import Spent
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool, batches_in
from gvm_stream.common.files import checkpoint_folders, with_own_inputs
from gvm_stream.config import BUDGETS, Config
from gvm_stream.config.credentials import referenced, shown
from gvm_stream.config.migrate import migrated
from gvm_stream.config.wording import COMMAND_LINE, Wording
from gvm_stream.errors import ConfigError, DataError, GvmStreamError, StreamError
from gvm_stream.models.vision.image_ids import image_ids
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from gvm_stream.tasks.environments.tools.functions import tool_schemas
from gvm_stream.tasks.images.store import IMAGES, ImageStore

log = logging.getLogger(__name__)

SPOOL = Path("allocator") / "spool.sqlite"
"""Path of the spool within the run directory."""

FIXED = (
    "run.seed",
    "model.path",
    "model.revision",
    "model.quantization",
    "data.",
    "environment.id",
    "environment.args",
    "environment.heldout_args",
    "environment.size",
    "environment.tools",
    "environment.agent",
    "verifier.kind",
    "verifier.options",
    "verifier.weights",
    "verifier.answer_marker",
    "verifier.function",
    "verifier.success",
    "verifier.numeric.",
    "verifier.math.",
    "verifier.patterns.",
    *("verifier.overlong.mode", "verifier.overlong.penalty"),
    "verifier.bad_golds",
    "verifier.group",
    *("verifier.judge.model", "verifier.judge.rubric", "verifier.judge.mode"),
    *("verifier.reward_model.paths", "verifier.reward_model.label", "verifier.reward_model.format"),
    "learner.optimizer",
    "learner.lora_",
    "learner.train_vision_encoder",
)
"""Keys, and key prefixes, whose values a run keeps from its beginning to its end. The prompts, the meaning of the
rewards and the content of the checkpoints depend on them. All other values may be changed when a run is resumed."""
GROWING = ("data.train", "data.train_sets", "data.max_prompt_tokens")
"""Those of these keys that may change all the same, if that only adds rows (`more_data.py`)."""


def read_config(path: Path, run: Path | None = None) -> Config | None:
    """Return the configuration in a config.json, or None if it is missing or is not that of a run.
    `run` is the run directory, if the file is not at its top. Raise ConfigError for the file of a newer version."""
    with suppress(OSError, msgspec.DecodeError):
        stored = referenced(msgspec.json.decode(path.read_bytes(), type=dict[str, Any]))
        return msgspec.convert(with_own_inputs(migrated(stored, path), run or path.parent), Config)
    return None


def changes(before: Config, now: Config) -> dict[str, str]:
    """Return what differs between two configurations of a run, as a text for each key. Its directory does not count,
    nor do a file that has been moved and the variable with the judge's key."""
    old, new = dict(_values(before)), dict(_values(now))
    return {
        key: f"{key} = {_text(key, new[key])} instead of {_text(key, value)}"
        for key, value in old.items()
        if new[key] != value and key not in ("run.dir", "verifier.judge.api_key_env") and not _moved(value, new[key])
    }


def fixed_changes(before: Config, now: Config) -> dict[str, str]:
    """Return those of the `changes` that a run cannot continue with."""
    return {key: text for key, text in changes(before, now).items() if key.startswith(FIXED)}


def changes_beyond_rows(before: Config, now: Config) -> dict[str, str]:
    """Return the `fixed_changes` that are more than a way to add rows."""
    old, new = before.data, now.data
    same_sets = all(
        name in new.train_sets and msgspec.structs.replace(new.train_sets[name], path=one.path, share=one.share) == one
        for name, one in old.train_sets.items()
    )
    grows = same_sets and new.max_prompt_tokens >= old.max_prompt_tokens and (old.train or old.train_sets)
    return {key: text for key, text in fixed_changes(before, now).items() if not (grows and key in GROWING)}


def nothing_left(config: Config, folder: Path) -> str:
    """Return a sentence that says so if the run in `folder` has done all that `config` asks for, else an empty
    string."""
    committed, steps = committed_batches(folder), config.run.steps
    before, report = read_config(folder / "config.json"), _finished(folder, committed)
    budgeted = any(getattr(config.run, key) for key in BUDGETS)
    if budgeted and report and (reason := Spent.of_report(report).reached(config.run)):
        return f"already done: the run in {folder} has trained on {committed} batches, and {reason}"
    ended = (
        report.get("config", {}).get("run", {}) if report else {}
    )  # a resume that has failed since may have changed config.json
    same_length = all(ended.get(key, 0) == getattr(config.run, key) for key in ("steps", *BUDGETS))
    if (
        report
        and committed < steps
        and same_length
        and before
        and not changes(before, config).keys() - {"stream.address"}
    ):
        return f"already done: the run in {folder} has trained on {committed} batches, and {report['reason']}"
    if committed < steps or not report:
        return ""
    return f"already done: the run in {folder} has trained on {committed} batches, and run.steps = {steps}"


def done_notice(config: Config, folder: Path) -> str:
    """Return `nothing_left`, with warnings about the reward and the data. Raise ConfigError if the reward has changed
    and the run has no budget left for the new one."""
    if not (done := nothing_left(config, folder)):
        return ""
    _, changed, warnings = compare_with_run(config, folder)
    before = read_config(folder / "config.json") or config
    if not changed and reward_settings(before) == reward_settings(config):
        return "\n".join([done, *(f"warning: {warning}" for warning in warnings)])
    committed = committed_batches(folder)
    report = _finished(folder, committed)
    if report and committed < config.run.steps and not Spent.of_report(report)._replace(accuracy=0).reached(config.run):
        return ""  # the scores of the old reward have ended it
    raise ConfigError(
        f"{done}, but this resume changes the code of the reward functions or what they use: "
        f"{', '.join(changed or changes(before, config))}; expected a larger budget to continue with that, "
        "or a new run"
    )


def has_budget_left(config: Config, folder: Path, growth: float) -> bool:
    """Return whether a run that has ended goes on once its training prompts are `growth` times as many."""
    committed = committed_batches(folder)
    if committed >= config.run.steps or not (report := _finished(folder, committed)):
        return False
    spent = Spent.of_report(report)
    return not spent._replace(epochs=spent.epochs / growth).reached(config.run)


def resume_notices(config: Config, folder: Path) -> list[str]:
    """Return the lines that announce a resume, with what has become of the reward and the data."""
    if (kept := batches_in(folder / SPOOL)) is None:
        return []
    return _notices(compare_with_run(config, folder), folder, kept[0])


def read_fingerprints(config: Config, folder: Path) -> RunFingerprints:
    """Return the fingerprints with which the allocator starts, and log the `resume_notices`."""
    if (kept := batches_in(folder / SPOOL)) is None:
        return msgspec.structs.replace(fingerprints_of(config, folder), models=model_checksums(config))
    comparison = compare_with_run(config, folder)
    for line in _notices(comparison, folder, kept[0]):
        log.log(logging.WARNING if line.startswith("warning: ") else logging.INFO, line.removeprefix("warning: "))
    return comparison.now


def _notices(comparison: RunChanges, folder: Path, committed: int) -> list[str]:
    _, changed, warnings = comparison
    return [
        f"resuming the run in {folder} after batch {committed}",
        *([f"changed: the reward, in {', '.join(changed)}"] if changed else []),
        *(f"warning: {warning}" for warning in warnings),
    ]


def unfinished_notice(folder: Path, way: str) -> str:
    """Return a notice for a new run if the run in `folder` has trained and not finished, or else an empty string."""
    committed = committed_batches(folder)
    if not committed or _finished(folder, committed):
        return ""
    unfinished = f"{folder} has an unfinished one, at batch {committed}"
    return f"warning: a new run begins, although {unfinished}; resume that with {way}\n"


def require_same_run(config: Config, folder: Path) -> None:
    """Raise ConfigError if a run has begun in `folder` with other data, another model or another reward."""
    before = read_config(folder / "config.json")
    refused = changes_beyond_rows if (folder / "prompts.msgpack").exists() else fixed_changes
    if before and batches_in(folder / SPOOL) is not None and (fixed := refused(before, config)):
        other_model = any(key.startswith("model.") for key in fixed)
        again = _new_run(config, folder, [] if other_model else checkpoint_folders(folder / "checkpoints"))
        keys = " ".join(f"--{key}=..." for key in fixed)
        raise ConfigError(f"a run cannot be resumed with {' and '.join(fixed.values())}; {again} {keys}")


def check_resume(config: Config, folder: Path, *, with_learner: bool = False) -> list[str]:
    """Return what changes when the run in `folder` continues with `config`, as a text for each key and for the learning
    rate's schedule. A run that has not begun may begin. `with_learner` says that the checkpoints must be in `folder`.

    Raise ConfigError if the run cannot continue with this configuration, StreamError if its state is lost, and
    DataError if one of its images is.
    """
    spool, checkpoints = folder / SPOOL, checkpoint_folders(folder / "checkpoints")
    again = _new_run(config, folder, checkpoints)
    kept, before = batches_in(spool), read_config(folder / "config.json")
    if kept is None and not (before or config).stream.spool:  # allocator and learner would start from the beginning
        raise ConfigError(f"{folder} cannot be continued: with stream.spool = false nothing was written down; {again}")
    if not config.stream.spool:
        raise ConfigError(
            f"stream.spool = false: the run in {folder} can be continued only from a spool; expected true"
        )
    if kept is None:
        if checkpoints or any(spool.with_name(f"{spool.name}-payloads").glob("*")):
            raise StreamError(
                f"{folder} cannot be continued: {spool}, which has the state of the run, is missing, empty or damaged; "
                f"{again}"
            )
        return []
    committed, oldest = kept
    if (checkpoints or with_learner) and (cause := _gap([step for step, _ in checkpoints], oldest, committed, spool)):
        raise StreamError(f"{folder} cannot be continued: {cause}{again}")
    if before is None:
        return []
    require_same_run(config, folder)
    tools, prompts = config.environment.tools, folder / "prompts.msgpack"
    if tools and prompts.is_file() and load_prompt_set(prompts).tools != tool_schemas(tools):
        raise ConfigError(
            f"{config.environment.setting} have other parameters or docstrings than the prompts of the run in {folder} "
            "show; expected the same, or a new run"
        )
    if config.data.images and prompts.is_file():
        _require_images(prompts)
    if config.run.steps != before.run.steps and config.run.steps < committed:
        raise ConfigError(
            f"run.steps = {config.run.steps}: the run in {folder} has trained on {committed} batches already; "
            f"expected more, or {committed} to end it with an evaluation and a report"
        )
    return [*changes(before, config).values(), *_rescheduled(before, config)]


def _gap(steps: list[int], oldest: int, committed: int, spool: Path) -> str:
    """Return why no checkpoint of these `steps` fits a spool with the batches from `oldest` to `committed`, as the
    beginning of an advice; an empty string if one does, or the base model."""
    if any(oldest <= step <= committed for step in steps) or not (oldest or (steps and steps[0] > committed + 1)):
        return ""
    if steps and steps[0] > committed + 1:
        return f"{spool} has lost all but {committed} batches, and the oldest checkpoint was saved after {steps[0]}; "
    older = [step for step in steps if step < oldest]
    found = f"the newest before them is of step {older[-1]}" if older else "none of them is there"
    return (
        f"it needs a checkpoint of the steps {oldest} to {committed}, since only the newest can be resumed from, and "
        f"{found}; put one of those back, or "
    )


def _rescheduled(before: Config, now: Config) -> Iterator[str]:
    """Yield a text if another length of the run moves a decaying learning rate."""
    lengths = (key for key in ("steps", *BUDGETS) if key != "target_accuracy")
    limits = [(getattr(before.run, key) or math.inf, getattr(now.run, key) or math.inf) for key in lengths]
    if now.learner.schedule == "constant" or all(old == new for old, new in limits):
        return
    effect = "in a shorter run it falls sooner"
    if any(new > old for old, new in limits):
        peak = "the measured rate" if now.learner.lr == "auto" else f"learner.lr = {now.learner.lr:g}"
        effect = f"in a longer run it rises again, to at most {peak}"
    yield f'the learning rate, since learner.schedule = "{now.learner.schedule}" spans the whole run; {effect}'


def _require_images(prepared: Path) -> None:
    prompts, store = load_prompt_set(prepared), ImageStore(prepared.with_name(IMAGES))
    users = {image: prompt.id for prompt in prompts.train + prompts.heldout for image in image_ids(prompt.tokens)}
    if missing := [image for image in users if not store.path(image).is_file()]:
        raise DataError(
            f"{prepared.parent} cannot be continued: it lacks {len(missing)} of its {len(users)} images, such as "
            f"{store.path(missing[0])} of prompt {users[missing[0]]}; restore them, or delete {prepared} to have them "
            "stored again from the same data"
        )


def committed_batches(folder: Path) -> int:
    return (batches_in(folder / SPOOL) or (0, 0))[0]


def recovery_advice(
    config: Config, folder: Path, wording: Wording = COMMAND_LINE, resumed_after: int | None = None
) -> str:
    """Return how to continue after a run has failed. A resume is advised only if a trial of it works, and if the
    failure was not itself that of a resume, `resumed_after` so many batches, which got no further."""
    new_run = new_run_advice(config, folder)
    try:
        check_resume(config, folder, with_learner=True)
        _try_state(folder)
    except GvmStreamError:
        return new_run
    if resumed_after is not None and committed_batches(folder) <= resumed_after:
        return f"this resume got no further, so remove that cause before you repeat it, or {new_run}"
    return f"continue with: {wording.resume(folder)}"


def _try_state(folder: Path) -> None:
    """Read the spool and replay it. Raise StreamError if a resume would fail at that."""
    if not (folder / SPOOL).exists():
        return
    from gvm_stream.broker.resume.recovery import initial_state, restore  # slow to import

    with closing(SqliteSpool(folder / SPOOL)) as spool:
        saved = spool.load()
    config, prepared = read_config(folder / "config.json"), folder / "prompts.msgpack"
    if config and prepared.exists():
        prompts = load_prompt_set(prepared)
        restore(initial_state(config, prompts), saved, prompts)


def new_run_advice(config: Config, folder: Path) -> str:
    return _new_run(config, folder, checkpoint_folders(folder / "checkpoints"))


def _new_run(config: Config, folder: Path, checkpoints: list[tuple[int, Path]]) -> str:
    """Return how to begin a new run, from the newest checkpoint if there is one."""
    if not checkpoints:
        return f"begin a new run with: {new_run_command(config, folder, None)}"
    return f"begin a new run from the newest checkpoint with: {new_run_command(config, folder, checkpoints[-1])}"


def new_run_command(
    config: Config, folder: Path, checkpoint: tuple[int, Path] | None, overrides: Sequence[str] = ()
) -> str:
    """Return the command for a new run like that in `folder`, from the step and the folder of a checkpoint."""
    options = list(overrides)
    if checkpoint:
        step, path = checkpoint
        options.append(f"--model.path={path}")
        if config.model.revision:
            options.append("--model.revision=")
        if step < config.run.steps:
            options = [one for one in options if not one.startswith("--run.steps=")]
            options.append(f"--run.steps={config.run.steps - step}")
    return shlex.join(["gvm-stream", "run", str(folder / "config.json"), *options])


def _values(section: msgspec.Struct, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name in section.__struct_fields__:
        value = getattr(section, name)
        if isinstance(value, msgspec.Struct):
            yield from _values(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _text(key: str, value: Any) -> str:  # noqa: ANN401
    return msgspec.json.encode(shown(value, {key: value})).decode()


def _moved(old: Any, new: Any) -> bool:  # noqa: ANN401
    """Return whether both are paths of the same name, and the old one is not there any more."""
    if isinstance(old, dict) and isinstance(new, dict):  # functions with their weights
        return [*old.values()] == [*new.values()] and all(a == b or _moved(a, b) for a, b in zip(old, new, strict=True))
    if isinstance(old, list | tuple) and isinstance(new, list | tuple):  # tools
        return len(old) == len(new) and all(a == b or _moved(a, b) for a, b in zip(old, new, strict=True))
    if isinstance(old, str) and ".py:" in old and str(new).endswith(f"/{old}"):  # saved before it was made absolute
        return True
    if not (isinstance(old, str) and isinstance(new, str) and Path(old).is_absolute()):
        return False
    return Path(old).name == Path(new).name and not Path(re.sub(r"(?<=\.py):.*", "", old)).exists()


def _finished(folder: Path, steps: int) -> dict[str, Any] | None:
    """Return the report of the run if it has ended after `steps` batches."""
    with suppress(OSError, msgspec.DecodeError):
        report = msgspec.json.decode((folder / "report.json").read_bytes(), type=dict[str, Any])
        return report if (report["outcome"], report["steps"]) == ("finished", steps) else None
    return None
