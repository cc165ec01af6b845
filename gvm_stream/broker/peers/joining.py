"""Decides whether a process may join the run, and with which batch a learner begins."""

from __future__ import annotations

import re
from pathlib import PurePath

from msgspec.structs import replace

from gvm_stream.broker.run_state import RunState
from gvm_stream.errors import StreamError
from gvm_stream.stream.protocol.link import identity_of
from gvm_stream.stream.protocol.messages import PROTOCOL, Hello, RunIdentity
from gvm_stream.stream.protocol.shared_config import MODEL, OF_TARGET, OPEN_DTYPE, OPTIONAL_KEYS


def check_same_run(hello: Hello, ours: RunIdentity) -> str:
    """Raise StreamError if a process belongs to another run: if it has joined another one before, or if its `run.dir`
    is not the allocator's and it has another run there or other settings. So does a producer with an earlier reward.
    Return the settings that differ, in words."""
    if (theirs := hello.run) is None:
        return ""
    differences = "; ".join(
        f"{key} = {theirs.settings[key]} instead of {value}"
        for key, value in ours.settings.items()
        if theirs.settings.get(key, value) != value
    )
    same_name = theirs.host != ours.host and PurePath(theirs.folder).name == PurePath(ours.folder).name
    # `gvm-stream run` numbers a folder that is taken, and further producers may be started from the same file.
    numbered = hello.role == "producer" and re.fullmatch(r"-\d+", ours.folder.removeprefix(theirs.folder))
    same_folder = (theirs.host, theirs.folder) == (ours.host, ours.folder)
    if theirs.joined_id not in ("", ours.stored_id):
        why = f"it has worked for another run, in {theirs.folder}"
    elif theirs.stored_id not in ("", ours.stored_id) and not (same_folder or numbered):
        why = f"its run.dir, {theirs.folder}, holds another run"
    elif differences and not (same_folder or same_name):
        why = f"it is of another run, with run.dir = {theirs.folder} and {differences}"
    elif hello.role == "producer" and ours.reward_code and theirs.reward_code not in ("", ours.reward_code):
        raise StreamError("the reward has changed since it was started; start it again, so that it loads the new one")
    else:
        return differences
    raise StreamError(
        f"{why}; this is the run in {ours.folder} on {ours.host}: give all processes of a run the same configuration, "
        "and each run its own stream.address"
    )


def check_hello(identity: bytes, hello: Hello, shared_config: dict[str, str]) -> None:
    """Raise StreamError with the reason if a process may not join. `shared_config` has the allocator's values of what
    must be the same in all processes (`stream.protocol.shared_config.shared_config_of`).

    An allocator need not have the model on its machine. What it does not know of the model's content is taken from the
    first process that joins, and added to `shared_config`. So is a `model.dtype` of `auto`, from the first learner, or
    from a producer that was given one. The other producers take the type of the learner's weights.
    """
    if hello.protocol != PROTOCOL:
        raise StreamError(
            f"it uses protocol {hello.protocol}, the allocator {PROTOCOL}: use the same gvm-stream everywhere"
        )
    if identity != identity_of(hello.role, hello.name, hello.epoch):
        raise StreamError("its hello is not of the process that its socket belongs to")
    if hello.role == "observer":
        return
    content = {key: text for key, text in hello.agreed.items() if key.startswith(MODEL)}
    if hello.role == "producer":  # it samples what it is asked for, whatever the target is
        own = {key: text for key, text in hello.agreed.items() if key not in OF_TARGET}
        hello = replace(hello, agreed=own | {key: shared_config[key] for key in OF_TARGET if key in shared_config})
    follows = hello.role == "producer" and OPEN_DTYPE in hello.agreed
    for key, ours in shared_config.items():
        if key == OPEN_DTYPE or (key == "model.dtype" and (follows or OPEN_DTYPE in shared_config)):
            continue
        if key.startswith(MODEL):
            if content.get(key, ours) != ours:
                raise StreamError(
                    f"its model has another {key.removeprefix(MODEL)} than that of this run: {content[key]} instead of "
                    f"{ours}; model.path must lead to the same model in all processes"
                )
        elif key != "model.path" or f"{MODEL}tokenizer" not in content:  # the same model may have another name there
            theirs = hello.agreed.get(key, "nothing")
            if theirs != ours:
                raise StreamError(
                    f"its configuration has {key} = {theirs}, the allocator's has {ours}: they must be the same"
                )
    if more := [f"{key} = {hello.agreed[key]}" for key in OPTIONAL_KEYS if key in hello.agreed.keys() - shared_config]:
        raise StreamError(f"it has {', '.join(more)}, and the allocator has none")
    if unknown := [key for key in ("run.methods", "learner.advantage") if key in hello.agreed.keys() - shared_config]:
        raise StreamError(
            f"its methods depend on {unknown[0]} = {hello.agreed[unknown[0]]}, and the allocator's do not: all "
            "processes need the same value, and a class of your own must be on all machines"
        )
    shared_config.update(content | shared_config)
    if not follows and "model.dtype" in hello.agreed and OPEN_DTYPE in shared_config:
        del shared_config[OPEN_DTYPE]
        shared_config["model.dtype"] = hello.agreed["model.dtype"]


def first_batch(hello: Hello, state: RunState) -> int:
    """Return the batch that a learner gets first. A checkpoint or the model in its memory includes the batches before
    it.

    Raise StreamError if neither the model in memory nor a checkpoint fits the batches that the allocator can still
    give.
    """
    committed, oldest_checkpoint_step = state.allocator.committed_steps, state.oldest_checkpoint_step
    if hello.step is not None:  # it has a model in memory, and its last step may be unreported
        if oldest_checkpoint_step <= hello.step <= committed + 1:
            return hello.step
        raise StreamError(
            f"it has been through {hello.step} batches, the allocator stands after {committed}: they are not "
            f"of the same "
            "history; start the learner again with --resume"
        )
    fitting = [step for step in (0, *hello.checkpoints) if oldest_checkpoint_step <= step <= committed]
    if fitting:
        return max(fitting)
    raise StreamError(
        f"the learner has checkpoints after batches {sorted(hello.checkpoints)}, the allocator stands after "
        f"{committed} "
        f"and can give batches from {oldest_checkpoint_step} on again: none of the checkpoints matches that"
    )
