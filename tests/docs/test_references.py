"""The generated references are those of today's code."""

from __future__ import annotations

import re
import runpy
import textwrap
from importlib import import_module

import pytest
from msgspec import inspect as types

from gvm_stream.config import Config
from gvm_stream.stream.metrics.table import TABLE
from tests.support import ROOT

SCRIPT = runpy.run_path(str(ROOT / "ops" / "references.py"))


@pytest.mark.parametrize("page", SCRIPT["PAGES"])
def test_a_reference_is_up_to_date(page: str) -> None:
    same = (ROOT / "docs" / page).read_text() == SCRIPT["PAGES"][page]()
    assert same, "run: python ops/references.py"


@pytest.mark.parametrize("module", [name for name in SCRIPT["PUBLIC"] if not name.startswith("integrations")])
def test_public_names_can_be_imported(module: str) -> None:
    names = set(SCRIPT["public_names"](module))
    assert names
    assert names <= set(vars(import_module(f"gvm_stream.{module}")))


def test_an_example_that_a_docstring_announces_is_in_the_reference() -> None:
    page = SCRIPT["api"]()
    assert "prompts = groups.step() " in page
    assert re.findall(r".*:\n\n(?!```|- ).*", page) == []


@pytest.mark.parametrize("indent", ["", "    "])
def test_the_sections_of_a_docstring_become_markdown(indent: str) -> None:
    code = "```python\nif a:\n    b = 2 * a\n\nprint(b)\n```"
    docstring = (
        f"Add.\n\nExample:\n\n{textwrap.indent(code, indent)}\n\nIt is a * b.\n\n"
        "Args:\n    a: One,\n        or else: two.\n    **keys: Others.\n\nReturns:\n    The sum."
    )
    assert SCRIPT["description"](docstring) == (
        f"Add.\n\n**Example**\n\n{code}\n\nIt is a \\* b.\n\n"
        "**Args**\n\n- `a`: One, or else: two.\n- `**keys`: Others.\n\n**Returns**\n\nThe sum."
    )


def test_every_key_has_a_meaning_and_is_named_in_its_section() -> None:
    page, found = SCRIPT["configuration"](), list(SCRIPT["sections"](types.type_info(Config)))
    assert {"run", "verifier.code", "data.train_sets.NAME"} <= {name for name, _, _ in found}
    for name, fields, meanings in found:
        section = page.partition(f"## [{name}]\n")[2].partition("\n## ")[0]
        assert [field.name for field in fields if not meanings.get(field.name)] == []
        assert [field.name for field in fields if not re.search(rf"[`.]{field.name}`", section)] == []
        assert set(SCRIPT["RARE_KEYS"].get(name, "").split()) <= {"*", *(field.name for field in fields)}


def test_every_public_name_is_on_the_page() -> None:
    page = SCRIPT["api"]()
    names = {name for module in SCRIPT["PUBLIC"] for name in SCRIPT["public_names"](module)}
    assert SCRIPT["DESCRIBED"].keys() <= names
    assert [name for name in names if f"`{name}`" not in page] == []


def test_every_metric_is_listed_with_its_labels() -> None:
    items = {item.split("`")[1]: item for item in SCRIPT["metrics"]().split("\n- ")[1:]}
    assert set(items) == {spec.exposed for spec in TABLE}
    for spec in TABLE:
        assert all(value in items[spec.exposed] for value in spec.values)
