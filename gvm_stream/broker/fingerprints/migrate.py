"""What is known of the reward of a run whose release has kept only the `plain_checksum` of its code."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from gvm_stream.broker.fingerprints.fingerprint import CODE, Fingerprint


def former_reward(folder: Path, plain_now: str, now: Fingerprint) -> tuple[str, str, Fingerprint]:
    """Return `reward_code`, `plain` and `reward` of `RunFingerprints` for a run without that file. It has the plain
    checksum in its journal, and in its report if it has written one."""
    plain = plain_now
    with suppress(OSError, msgspec.DecodeError, KeyError, TypeError):
        plain = msgspec.json.decode((folder / "report.json").read_bytes())["reward_code"] or plain
    if ":" in plain:  # the run had the file, and has lost it
        return plain, "", Fingerprint()
    return plain_now, plain, Fingerprint({CODE: plain} if now.parts.get(CODE) == plain_now else {})


def saved_code_changed(plain_before: str, before: Fingerprint, plain_now: str, now: Fingerprint) -> bool:
    """Return whether functions have changed that were saved without the fingerprints of their parts."""
    has_gained_parts = now.parts.keys() - {CODE} and not before.parts.keys() - {CODE}
    return bool(has_gained_parts) and plain_before not in ("", plain_now)
