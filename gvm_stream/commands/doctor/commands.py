"""`gvm-stream doctor`: check a machine and a configuration before a run. Heavy imports happen inside the functions."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from gvm_stream.commands.arguments import add_config_argument, config_path
from gvm_stream.errors import GvmStreamError, plain

if TYPE_CHECKING:
    from gvm_stream.commands.doctor.finding import Finding
    from gvm_stream.config import Config

DESCRIPTION = """Check this machine, and with --config what a run would need. Run it on every host, because it also
checks that the addresses of other hosts can be reached. The last check generates a few tokens, scores them and runs
a backward pass."""

BEFORE_TRIAL = ("gpus", "engine", "model", "combination")
"""Checks that must not have failed for the trial to run."""

Check = Callable[[], "Finding"]


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream doctor`."""
    parser.description = DESCRIPTION
    add_config_argument(parser)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.set_defaults(command=_doctor)


def checks(config: Config | None) -> Mapping[str, Check]:
    """Return all checks by name. Without a configuration, these are only the checks of the machine."""
    from gvm_stream.commands.doctor import content, engines, machine, memory, network, reward, trial
    from gvm_stream.config.rules.rewards import runs_programs
    from gvm_stream.config.sources import named_sources
    from gvm_stream.config.verifier import used_kinds
    from gvm_stream.methods import models_of
    from gvm_stream.models.hub import is_hub_name

    devices = (config.learner.device, config.producer.device) if config else ()
    needs_sandbox = config is not None and (runs_programs(config) or bool(config.data.verifier_column))
    table: dict[str, Check] = {
        "packages": lambda: machine.packages(_extras(config) if config else ()),
        "gpus": lambda: machine.gpus(devices),
        "shared memory": machine.shared_memory,
        "open files": machine.open_files,
        "clock": machine.clock,
        "sandbox": lambda: machine.sandbox(needed=needs_sandbox),
    }
    if config is None:
        return _with_trial(table, trial.example)
    stream, run = config.stream, config.run
    threads = config.learner.threads + run.producers * config.producer.threads
    if any(map(is_hub_name, named_sources(config))):
        table["hub"] = network.hub
    table |= {
        "processors": lambda: machine.processors(threads),
        "allocator": lambda: network.address("stream.address", stream.address),
        "keys": lambda: network.keys(stream),
        "metrics": lambda: network.metrics_port(config.metrics),
        "engine": lambda: engines.engine(config.producer),
        "model": lambda: content.model(config.model.source),
        "combination": lambda: content.combination(config),
        "prefix tree": lambda: content.prefix_tree(config),
        "context": lambda: content.context(config),
        "memory": lambda: memory.memory(config),
        "disk": lambda: machine.run_folder(Path(run.dir), content.disk_needed(config)),
        "data": lambda: content.data(config),
        "first prompt": lambda: content.prompt(config),
    }
    if {"python", "judge", "reward_model"}.intersection(used_kinds(config.verifier)) and not config.environment.id:
        table["reward"] = lambda: reward.reward(config)
    for key, source in list(models_of(config).items())[1:]:
        table[key.rpartition(".")[2]] = partial(content.model, source, key)
    if stream.weights_address:
        table["weights"] = lambda: network.address("stream.weights_address", stream.weights_address)
    if config.producer.weights_cache:
        table["weights cache"] = lambda: machine.weights_cache(config.producer.weights_cache)
    if stream.nccl_address:
        table["nccl sender"] = lambda: network.address("stream.nccl_address", stream.nccl_address)
    return _with_trial(table, partial(trial.trial, config))


def _with_trial(table: Mapping[str, Check], trial: Check) -> dict[str, Check]:
    """Return the checks, and last the trial, which is left out if a check has found why it would fail."""
    from gvm_stream.commands.doctor.finding import Finding

    once: dict[str, Check] = {name: cache(partial(_finding, check)) for name, check in table.items()}

    def unless_pointless() -> Finding:
        failed = [name for name in BEFORE_TRIAL if name in once and once[name]().result == "fail"]
        return Finding("warn", "not made", f"see the {failed[0]}") if failed else _finding(trial)

    return once | {"trial": unless_pointless}


def _extras(config: Config) -> list[str]:
    """Return the extras that a configuration uses."""
    engine = config.producer.engine
    used: dict[str, object] = {
        "vllm": engine == "vllm",
        "vllm-server": engine == "vllm-server",
        "lora": config.learner.lora_rank,
        "judge": config.verifier.judge.url,
    }
    used |= {"agents": config.environment.multi_turn}
    used |= {"environments": bool(config.environment.id), "reasoning-gym": config.data.source == "reasoning_gym"}
    return [extra for extra, wanted in used.items() if wanted]


def _doctor(options: argparse.Namespace, overrides: list[str]) -> int:
    import msgspec

    from gvm_stream.commands.verify.commands import escape_foreign_characters
    from gvm_stream.config.file import load_config
    from gvm_stream.config.rules import refuse
    from gvm_stream.config.rules.table import before_start

    escape_foreign_characters()
    config = load_config(config_path(options), overrides) if options.file or options.config else None
    if config is not None:
        refuse(before_start(config))
    findings: dict[str, Finding] = {}
    for name, check in checks(config).items():
        findings[name] = check()
        if not options.json:
            sys.stdout.writelines(_lines(name, findings[name]))
            sys.stdout.flush()
    results = Counter(finding.result for finding in findings.values())
    if options.json:
        answer = {"ok": not results["fail"], "checks": findings}
        sys.stdout.write(msgspec.json.encode(answer).decode() + "\n")
    else:
        counts = f"{results['fail']} failed, {results['warn']} to look at"
        sys.stdout.write(f"{len(findings)} checks, {counts}\n")
    return 1 if results["fail"] else 0


def _finding(check: Check) -> Finding:
    """Run a check. In a broken installation any import or call may fail, which is then what the check has found."""
    from gvm_stream.commands.doctor.finding import Finding
    from gvm_stream.common.processes.start_failures import failure_of
    from gvm_stream.dependencies.installed import TESTED_ADVICE

    try:
        return check()
    except GvmStreamError:
        raise
    except Exception as error:
        failure = failure_of(error)
        return Finding("fail", f"{failure.cause}; installed are {failure.releases}", TESTED_ADVICE)


def _lines(name: str, finding: Finding) -> Iterator[str]:
    yield f"{finding.result:<5} {name:<14} {plain(finding.found)}\n"
    if finding.advice:
        yield f"{'':<20} -> {finding.advice}\n"
