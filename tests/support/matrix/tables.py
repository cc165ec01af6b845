"""The table of model families in docs/compatibility.md."""

from __future__ import annotations

import re

from tests.support.families import FAMILIES, VISION_FAMILIES
from tests.support.matrix.rows import FACTORS, Row
from tests.support.stream_processes import ROOT

PAGE = ROOT / "docs" / "compatibility.md"


def with_tables(page: str, lived: dict[Row, bool]) -> str:
    """Return the page with the outcomes of these rows."""

    def cell(family: str, value: object) -> str:
        if not all(good for row, good in lived.items() if row.family == family and value in row):
            return "**fails**"
        return "bfloat16 only" if value in FACTORS["engine"] and Row(family, "float32", value).refusal else "yes"

    def tree(family: str) -> str:
        kinds = set((FAMILIES | VISION_FAMILIES)[family].text.get("layer_types", ()))
        return "no: keeps rows" if kinds & {"linear_attention", "conv"} else cell(family, "prefix")

    def decoding(family: str) -> str:
        if tree(family).startswith("no"):
            return "no"
        return (
            "within its window"
            if "sliding_window" in (FAMILIES | VISION_FAMILIES)[family].text
            else cell(family, "transformers")
        )

    columns = {**{f"`{engine}`": engine for engine in FACTORS["engine"]}, "LoRA": "lora", "two ranks": 2}
    families = [
        [
            name,
            family.feature,
            *(cell(name, value) for value in columns.values()),
            tree(name),
            decoding(name),
        ]
        for name, family in (FAMILIES | VISION_FAMILIES).items()
    ]
    head = ["family", "tested with", *columns, "prefix tree", "tree decoding"]
    text = "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *families))
    page, found = re.subn("(?<=<!-- families -->\n).*?(?=<!-- end -->)", f"\n{text}\n", page, flags=re.DOTALL)
    assert found == 1
    return page
