"""Filling of the templates of pages. Whatever they are given stays text."""

from __future__ import annotations

import re

import jinja2
from markupsafe import Markup

from gvm_stream.errors import plain

COMMAND = re.compile(r"`(gvm-stream [^`]*)`")


def fill(template: str, /, **values: object) -> str:
    """Return the page of a template, which is named by its path within `runner/display/` or `commands/`."""
    environment = jinja2.Environment(
        loader=jinja2.ChoiceLoader(
            [jinja2.PackageLoader("gvm_stream", folder) for folder in ("runner/display", "commands")]
        ),
        autoescape=True,
        finalize=lambda value: value if isinstance(value, Markup) else plain(str(value)),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["split_at_commands"] = COMMAND.split
    return environment.get_template(template).render(values)
