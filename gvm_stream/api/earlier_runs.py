"""Resumes a run of an earlier release with the keys which that release made of the call."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from gvm_stream.api.arguments import Translated, Translation
from gvm_stream.api.calls import CallRecord, Match, call_of, find_run
from gvm_stream.errors import GvmStreamError


def earlier_run(given: Translated, call: CallRecord, wanted: Path, staging: Path) -> tuple[CallRecord, Match] | None:
    """Return the record and the run of a call if an earlier release has begun that run with other keys, which `given`
    then gets. Of several translations, the one with the fewest changes to its run counts."""
    if all(one.keys == given.keys for one in given.earlier):
        return None
    found = []
    for one in (Translation(call.version, given.keys, given.notes), *given.earlier):
        keys = call.keys if one.keys == given.keys else call_of(one.keys, given.code, wanted).keys
        record = replace(call, keys=keys, version=one.version)
        with suppress(GvmStreamError):
            match = find_run(record, one.keys, wanted, given.checkpoint)
            if match and (match.before.version if match.before else 0) == one.version:
                found.append((one, record, match))
    if not found:
        return None
    one, record, match = min(found, key=lambda entry: len(entry[2].changed))
    if one.keys == given.keys:
        return None
    kept = ", ".join(key for key in given.keys | one.keys if given.keys.get(key) != one.keys.get(key))
    if not one.version:
        for unused in staging.glob("model-*-*"):
            shutil.rmtree(unused)
    given.keys = one.keys
    given.notes = [*one.notes, f"An earlier release has begun this run, which therefore keeps its own {kept}."]
    return record, match
