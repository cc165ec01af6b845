"""The runs of a configuration file with and without allocation, on several seeds.

Their directories are the only state, so the same command continues after an interruption.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gvm_stream.broker.resume.allowed_changes import changes, read_config
from gvm_stream.commands.compare.control import GROUP_SIZE, control_keys, control_of
from gvm_stream.commands.compare.keys import INCIDENTAL
from gvm_stream.commands.compare.runs import ALLOCATION, CONTROL
from gvm_stream.config import UNLIMITED_STEPS, Config, EvalSection, step_budget
from gvm_stream.config.file import Resolved, resolve_config
from gvm_stream.config.origins import KeyOrigin
from gvm_stream.config.overrides import Overrides
from gvm_stream.errors import ConfigError, plain
from gvm_stream.runner.run import run

BUDGET = "run.max_total_tokens"
OTHER_ENDS = {
    "run.steps": UNLIMITED_STEPS,
    **dict.fromkeys(("run.epochs", "run.max_seconds", "run.max_generated_tokens", "run.target_accuracy"), 0),
}
"""The keys that would end the two arms at different costs, with the values that turn them off."""
GREEDY = {"eval.temperature": 0, "eval.samples": 1, "eval.curve_samples": 1, "eval.top_p": 1}


class Experiment(NamedTuple):
    folder: Path
    runs: list[Resolved]
    """For each seed, the control and then the file's own run."""
    notes: list[str]
    """Sentences on what the runs have in place of the file's keys."""

    @property
    def directories(self) -> list[Path]:
        return [Path(config.run.dir) for config, _ in self.runs]


def plan(file: Path, overrides: Sequence[str], seeds: int) -> Experiment:
    """Return the runs to make. Raise ConfigError if they would not be fair, or do not fit those that are there."""
    typed = Overrides.of(overrides)
    config, origins = resolve_config(file, typed)
    _check_keys(config, typed.values, file)
    folder = Path(config.run.dir if "run.dir" in typed.values else f"{Path(config.run.dir).absolute()}-comparison")
    keys = OTHER_ENDS | _evaluation_keys(config) | dict(typed.values)

    def resolved(arm: str, seed: int) -> Resolved:
        own = {"run.seed": seed, "run.dir": str(folder / f"{arm}-{seed}")}
        return resolve_config(file, Overrides(keys | own, typed.wording))

    runs = []
    for seed in range(config.run.seed, config.run.seed + seeds):
        runs += [_as_control(resolved(CONTROL, seed), file), resolved(ALLOCATION, seed)]
    for one in runs:
        _require_same_keys(one.config, typed.values)
    notes = [_description(runs[0].config, folder, seeds)]
    if replaced := [key for key in OTHER_ENDS if origins[key].is_given]:
        notes.append(f"{BUDGET} takes the place of the file's {' and '.join(replaced)}.")
    return Experiment(folder, runs, notes)


def carry_out(experiment: Experiment) -> int:
    """Make the runs that have not finished, one after another. Return the exit status, as `run` does."""
    sys.stdout.writelines(f"{plain(note)}\n" for note in experiment.notes)
    for number, (config, origins) in enumerate(experiment.runs, 1):
        folder = Path(config.run.dir)
        sys.stdout.write(f"\nrun {number} of {len(experiment.runs)}: {folder.name}\n")
        if status := run(config, resume=folder if folder.exists() else None, plain=False, origins=origins):
            sys.stdout.write("The comparison is interrupted. The same command continues it.\n")
            return status
    sys.stdout.write("\n")
    return 0


def _check_keys(config: Config, typed: Mapping[str, object], file: Path) -> None:
    if key := next((key for key in OTHER_ENDS if key in typed), None):
        raise ConfigError(
            f"{key} = {typed[key]} on the command line would end the two arms at different costs; expected --{BUDGET}"
        )
    if not config.run.max_total_tokens:
        raise ConfigError(
            f"{file} has no {BUDGET}, the generated plus trained tokens that each run gets; expected a budget such as "
            f"--{BUDGET}=1e6, enough for many batches of {step_budget(config.allocation):,} responses"
        )
    if not config.evaluates:
        raise ConfigError(f"{file} has no held-out prompts to compare by; expected data.heldout or data.heldout_share")


def _evaluation_keys(config: Config) -> dict[str, Any]:
    """Return the keys for a curve of greedy evaluations. A file that asks for no greedy decoding keeps its sampling."""
    keys = {"eval.every_steps": config.eval.every_steps or EvalSection().every_steps}
    return keys | GREEDY if config.evaluates_greedily_too else keys


def _as_control(own: Resolved, file: Path) -> Resolved:
    origins = own.origins | dict.fromkeys(control_keys(own.config), KeyOrigin.OVERRIDE)
    return Resolved(control_of(own.config, str(file)), origins)


def _require_same_keys(config: Config, typed: Mapping[str, object]) -> None:
    """Raise ConfigError if the directory has a run with other keys, which would not compare with the new ones. The
    keys that were `typed` are named first, since others may only follow from them."""
    if not (before := read_config(Path(config.run.dir, "config.json"))):
        return
    if changed := {key: text for key, text in changes(before, config).items() if not key.startswith(INCIDENTAL)}:
        named = " and ".join(changed[key] for key in sorted(changed, key=lambda key: key not in typed))
        raise ConfigError(
            f"the comparison cannot continue in {config.run.dir} with {named}; expected the keys that it began with, "
            "or another --run.dir"
        )


def _description(control: Config, folder: Path, seeds: int) -> str:
    decoding = "sampled" if control.eval_sampling.temperature else "greedy"
    every = control.eval.every_steps
    return (
        f"{2 * seeds} runs in {folder}, each of {control.run.max_total_tokens:,.0f} generated plus trained tokens, "
        f"with {decoding} evaluations {f'every {every} batches' if every else 'before and after'}. A batch of the "
        f"control has {control.allocation.prompts_per_step} uniform groups of {GROUP_SIZE}."
    )
