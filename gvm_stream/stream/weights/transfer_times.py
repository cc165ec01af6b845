"""Chooses the form in which a host fetches weights, by the times that its earlier transfers took."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

NEGLIGIBLE_S = 1.0
"""Seconds below which no form is preferred to one with fewer bytes."""
RETRY = 20
"""A slower form is tried again once the others have taken this many times what it would lose."""


class FormTime(msgspec.Struct):
    recent: list[float] = []
    """Seconds of the last two transfers. The shorter counts, since one may have met a busy moment."""
    since: float = 0.0
    """Seconds of all transfers in other forms since then."""


class TransferTimes:
    """Times of transfers, with the link and the CPUs of both ends in them. The processes of a host share the file."""

    def __init__(self, path: Path) -> None:
        self._path, self._forms = path, dict[str, FormTime]()
        with suppress(OSError, msgspec.DecodeError):
            self._forms = msgspec.json.decode(path.read_bytes(), type=dict[str, FormTime])

    def order(self, forms: Sequence[str]) -> list[str]:
        """Return `forms`, which are given by rising size, in the order in which to try them. A form that has no time
        yet, or is due again, counts as negligible."""
        known = {form: self._forms[form] for form in forms if form in self._forms}
        best = min((min(time.recent) for time in known.values()), default=math.inf)

        def seconds(form: str) -> float:
            took = min(known[form].recent) if form in known else 0.0
            due = took > best and known[form].since >= RETRY * max(took - best, best / 2)
            return NEGLIGIBLE_S if due else max(took, NEGLIGIBLE_S)

        return sorted(forms, key=seconds)

    def record(self, form: str, seconds: float) -> None:
        for time in self._forms.values():
            time.since += seconds
        self._forms[form] = FormTime([*self._forms.get(form, FormTime()).recent[-1:], seconds])
        self._path.write_bytes(msgspec.json.encode(self._forms))
