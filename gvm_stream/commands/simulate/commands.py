"""`gvm-stream simulate`: compare allocation policies in a simulated world. Heavy imports happen inside the command."""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gvm_stream.errors import ConfigError

if TYPE_CHECKING:
    from gvm_stream.allocator.settings import Settings
    from gvm_stream.commands.simulate.experiment import ExperimentResult
    from gvm_stream.commands.simulate.world import WorldSettings

DESCRIPTION = """Run allocation policies in a made-up world with known truth and compare them with the uniform policy at
equal tokens, first groups and pilots included. variance: the bound mean V / n (raft; V / (n - 1) for rloo) with true
values, V = G^2 / (p + damping/p) (raft) or p (1-p) G^2 (rloo), n = 0 taken as 1; mse: the exact error of the gradients
made with the coefficients that the library gave out. Both are multiplied with tokens over uniform's, except for the
squared bias, which averaging more steps does not reduce. With --batch, steps have only some of the prompts: the error
then is that of the batch's gradient, the choice of prompts included, and NAME@N is a policy that gives N rollouts to
each of as many prompts as the same number of rollouts is enough for. With --records, the prompts are real ones, and the
figure is the reward variance that a token buys (docs/policies.md)."""


def _names(text: str) -> list[str]:
    return [name for name in text.split(",") if name]


def _pair(text: str) -> tuple[float, float]:
    first, comma, second = text.partition(",")
    if not comma:
        raise argparse.ArgumentTypeError(f"{text!r} must be two numbers with a comma between them")
    return float(first), float(second)


RUN = (
    ("per-prompt", float, 16.0, "mean number of rollouts per prompt (default: 16; on records 2, 8 and 32 in all)"),
    ("batch", int, 0, "number of prompts in a step; 0: all (default: 0)"),
    ("steps", int, 24, "number of batches, each of which makes one policy version (default: 24)"),
    ("seeds", int, 5, "number of simulated worlds to average over (default: 5)"),
    ("slots", int, 256, "number of rollouts generated at the same time (default: 256)"),
)
WORLD = (
    ("prompts", int, "512", "N", "prompts, all in every step unless --batch says otherwise"),
    ("coefficient", str, "rloo", "NAME", "gradient estimator: rloo, reinforce (both of p) or raft (of log p)"),
    ("acceptance", _pair, "0.5,0.8", "A,B", "Beta distribution of acceptance rates"),
    ("energy-sd", float, "0.6", "S", "log-sd of gradient norms between prompts"),
    ("energy-noise", float, "0.5", "S", "log-sd of the measured squared gradient norms"),
    ("signal", float, "0.3", "X", "share of the squared gradient norm that is signal"),
    ("damping", float, "0.001", "X", "alpha of raft's V = G^2 / (p + alpha/p), which the bound is of"),
    ("mean-tokens", float, "200", "N", "mean length of responses"),
    ("prompt-tokens", float, "0", "N", "what a group costs before its first rollout, in generated tokens"),
    ("cost-sd", float, "0", "S", "log-sd of mean lengths between prompts; above 0 the budget is in tokens"),
    ("length-sd", float, "0.5", "S", "log-sd of lengths within a prompt"),
    ("length-bias", float, "0", "X", "correct responses are shorter by exp(-X)"),
    ("drift", float, "0", "S", "change of logit p per version, sd"),
    ("verifier-noise", float, "0", "X", "chance of a wrong verdict"),
    ("flaky", float, "0", "X", "share of prompts with random verdicts"),
    ("crashes", float, "0", "X", "chance that an attempt fails or expires"),
    ("unscorable", float, "0", "X", "chance that a response gets no verdict"),
)
"""Command-line options for the fields of `WorldSettings`: name, type, default, form of the value, and help text."""


FOR_RECORDS = ("records", "model", "policies", "per_prompt", "batch", "seeds", "prompts")


class _Given(argparse.Action):
    """Argparse action that stores an option and records that it was given."""

    def __call__(self, parser: object, namespace: argparse.Namespace, values: object, option: object = None) -> None:
        setattr(namespace, self.dest, values)
        namespace.given = (*namespace.given, self.dest)


def add_command(parser: argparse.ArgumentParser) -> None:
    parser.description = DESCRIPTION
    parser.register("action", None, _Given)
    parser.add_argument(
        "--records", type=Path, metavar="FILE", help="recorded outcomes (JSON Lines), or the directory of a run"
    )
    parser.add_argument(
        "--model", metavar="NAME", help="whose records, if there are several models (default: the first)"
    )
    parser.epilog = "any setting of the allocator: --allocation.key=value, for example --allocation.shadow_uniform=0"
    parser.add_argument(
        "--policies", type=_names, default="neyman", metavar="NAMES",
        help="names of policies, separated by commas; NAME/DESIGN selects another design; uniform is always run "
        "(default: neyman; on records neyman,vade,elimination)",
    )  # fmt: skip
    for name, number_type, number, text in RUN:
        parser.add_argument(f"--{name}", type=number_type, default=number, metavar="N", help=text)
    parser.add_argument("--json", action="store_true", help="print one JSON object per policy")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw error against tokens")
    world = parser.add_argument_group("the world")
    for name, kind, default, value, text in WORLD:
        world.add_argument(f"--{name}", type=kind, default=default, metavar=value, help=f"{text} (default: {default})")
    parser.set_defaults(command=_simulate, given=())


def _simulate(options: argparse.Namespace, overrides: list[str]) -> int:
    import msgspec
    from rich.console import Console
    from rich.progress import track

    from gvm_stream.commands.simulate.experiment import experiment
    from gvm_stream.commands.simulate.plot import plot_errors
    from gvm_stream.commands.simulate.report import report, show

    if min(options.steps, options.seeds, options.slots) < 1:
        raise ConfigError("--steps, --seeds and --slots must be at least 1")
    if not 1 <= options.per_prompt < math.inf:
        raise ConfigError(f"--per-prompt = {options.per_prompt} must be a finite number of at least 1")
    if options.plot is not None and not options.plot.parent.is_dir():
        raise ConfigError(f"--plot: there is no folder {options.plot.parent}")
    if options.batch < 0:
        raise ConfigError(f"--batch = {options.batch} must be at least 0")
    if options.records is not None:
        return _on_records(options, overrides)
    if options.model is not None:
        raise ConfigError(f"--model {options.model} has no effect without --records")
    world = _world(options)
    policies = {name: _settings(name, world, options, overrides) for name in ["uniform", *options.policies]}
    results: dict[str, list[ExperimentResult]] = {name: [] for name in policies}
    runs: Iterable[tuple[int, str]] = [(seed, name) for seed in range(options.seeds) for name in policies]
    console = Console(stderr=True)
    if console.is_terminal:
        runs = track(runs, "simulating", console=console, transient=True)
    for seed, name in runs:
        result = experiment(policies[name], world, steps=options.steps, slots=options.slots, seed=seed)
        results[name].append(result)
    reports = [report(name, of, results["uniform"]) for name, of in results.items()]
    if options.json:
        sys.stdout.writelines(msgspec.json.encode(one).decode() + "\n" for one in reports)
    else:
        show(reports)
    if options.plot is not None:
        plot_errors({name: [result.measured for result in of] for name, of in results.items()}, options.plot)
    return 0


def _on_records(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.commands.simulate.on_records import simulate_records

    if unused := [name for name in options.given if name not in FOR_RECORDS]:
        raise ConfigError(f"--{unused[0].replace('_', '-')} is for the made-up world, and has no effect with --records")
    if options.prompts < 1:
        raise ConfigError(f"--prompts = {options.prompts} must be at least 1")
    if options.per_prompt > 1000:
        raise ConfigError(f"--per-prompt = {options.per_prompt:g} must be at most 1000 with --records")
    for name in {"policies", "per_prompt", "prompts"} - set(options.given):
        setattr(options, name, None)
    simulate_records(options, partial(_configured, overrides))
    return 0


def _world(options: argparse.Namespace) -> WorldSettings:
    import msgspec

    from gvm_stream.commands.simulate.world import WorldSettings

    given = {name: getattr(options, name) for name in WorldSettings.__struct_fields__}
    try:
        return msgspec.convert(given, WorldSettings)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the world: {error}") from error


def _shares(name: str, world: WorldSettings, options: argparse.Namespace) -> tuple[str, int, float]:
    """Return the name of the policy, the number of prompts in a step, and the number of rollouts of each prompt."""
    policy, _, wanted = name.partition("@")
    prompts = min(options.batch or world.prompts, world.prompts)
    total = prompts * options.per_prompt
    if wanted:
        try:
            rollouts = float(wanted)
        except ValueError:
            rollouts = math.nan
        if not 0 < rollouts < math.inf:
            raise ConfigError(f"policy {name}: expected a number of rollouts above 0 after @")
        prompts = min(max(1, round(total / rollouts)), world.prompts)
    return policy, prompts, total / prompts


def _budget(world: WorldSettings, per_prompt: float) -> dict[str, Any]:
    """Return the budget setting. It is in tokens if prompts differ in cost, and in rollouts otherwise."""
    if world.cost_sd == 0:
        return {"type": "rollouts", "rollouts": per_prompt}
    return {"type": "tokens", "rollouts": per_prompt, "tokens": per_prompt * world.mean_tokens}


def _settings(name: str, world: WorldSettings, options: argparse.Namespace, overrides: list[str]) -> Settings:
    """Return the settings of the allocator for one policy. Their bounds are wide enough for policies to differ."""
    named, prompts, per_prompt = _shares(name, world, options)
    policy, _, design = named.partition("/")
    fixed = {
        "policy": policy,
        "design": design or None,
        "coefficient": world.coefficient,
        "objective": {"type": "own"},  # errors are measured against this objective
        "prompts_per_step": prompts,
        "steps": options.steps,
    }
    defaults = {
        "budget": _budget(world, per_prompt),
        "min_rollouts": 2 if world.coefficient == "rloo" else 1,
        "max_rollouts": round(8 * max(per_prompt, options.per_prompt)),
    }
    return _configured(overrides, name, defaults, fixed)


def _configured(overrides: list[str], name: str, defaults: dict[str, Any], fixed: dict[str, Any]) -> Settings:
    import msgspec

    from gvm_stream.allocator.settings import Settings
    from gvm_stream.config.overrides import apply_override

    raw: dict[str, Any] = {"allocation": defaults}
    for override in overrides:
        apply_override(raw, override)
    allocation = raw.pop("allocation")
    known = [key for key in Settings.__struct_fields__ if key not in fixed]
    wrong = [*raw, *(f"allocation.{key}" for key in allocation if key not in known)]
    if wrong:
        raise ConfigError(f"{wrong[0]!r} cannot be set here; settings of allocation are {', '.join(known)}")
    if fixed["policy"] == "uniform":
        allocation.pop("options", None)  # options are for the other policies
    try:
        return msgspec.convert(allocation | fixed, Settings)
    except msgspec.ValidationError as error:
        raise ConfigError(f"policy {name}: {error}") from error
