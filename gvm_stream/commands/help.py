"""The role and the exit statuses of each command, as its `--help` gives them."""

from __future__ import annotations

import argparse
import textwrap

WIDTH = 79
JOINS = (
    "It connects to the allocator of run.dir, or at stream.address, and waits up to stream.progress_s seconds for an "
    "answer. The three commands may start in any order, with the same configuration."
)
ROLES = {
    "run": "Train a model on this machine. This starts the allocator, the learner and the producers, restarts those "
    "that die, and ends with a summary. Ctrl-C saves a checkpoint first.",
    "allocator": "The allocator decides which prompts are sampled and how often, collects rollouts from the producers, "
    "and hands batches to the learner. It needs no GPU. It listens on stream.address, and fails after "
    "stream.progress_s seconds without progress. It prints the progress and the summary, and writes the report. "
    "Ctrl-C or SIGTERM ends the whole run after a checkpoint.",
    "learner": "The learner trains on the allocator's batches, publishes new weights to the producers, and writes "
    f"checkpoints to run.dir. A run has one learner. {JOINS}",
    "producer": "A producer generates rollouts with vLLM or transformers, scores them, and streams them to the "
    f"allocator. A run needs at least one, and more may join or leave at any time. {JOINS}",
    "compare": "Compare runs by greedy held-out accuracy, at equal tokens and at equal time. Given a configuration, "
    "this first runs it with and without allocation on several seeds. Each run gets --run.max_total_tokens=N generated "
    "plus trained tokens, and other keys can be overridden in the same way.",
}
WRONG_INPUT = "an argument, the configuration or the data are wrong"
USUAL = {0: "success", 1: "an error, which the last line explains", 2: WRONG_INPUT, 130: "interrupted"}
PEER = {
    0: "the run is over; the allocator's status says whether it failed",
    1: "this process failed, or waited in vain; a restart may help",
    2: "the input is wrong, or the allocator refused it; a restart cannot help",
    130: "a signal stopped this process alone; it may join again",
}
STATUSES = {
    "run": {
        0: "the run finished, whether or not the model improved",
        1: "the run failed; the last line says why, and how to continue",
        130: "interrupted; continue with --resume",
    },
    "allocator": {
        0: "the run finished, or was saved after a signal",
        1: "the run failed, or the address is in use",
        130: "interrupted before the run began",
    },
    "learner": PEER,
    "producer": PEER,
    "compare": {0: "the comparison was printed, whatever it shows", 130: "interrupted; the same command continues"},
    "doctor": {0: "no check failed", 1: "a check failed"},
    "status": {0: "the state was printed, even that of a failed run", 1: "the allocator does not answer"},
    "verify check": {0: "all rows are usable", 1: "some rows are unusable, or another error"},
    "verify one": {0: "a verdict was printed, whether right or wrong"},
}


def describe(parser: argparse.ArgumentParser, summary: str) -> None:
    """Complete the help of a command. Its `summary` serves as the role if it has no longer one."""
    name = parser.prog.partition(" ")[2]
    role = ROLES.get(name) or f"{summary[0].upper()}{summary[1:]}."
    statuses = "".join(f"\n  {status:<5}{text}" for status, text in (USUAL | STATUSES.get(name, {})).items())
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.description = _wrapped(parser.description or role)
    parser.epilog = f"exit status:{statuses}\n\n{_wrapped(parser.epilog or '')}"


def _wrapped(text: str) -> str:
    return textwrap.fill(text, WIDTH, break_on_hyphens=False)
