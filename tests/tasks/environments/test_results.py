"""What the model reads of a tool's result."""

from __future__ import annotations

import datetime
from types import SimpleNamespace

import pytest
from PIL import Image

from gvm_stream.tasks.environments.tools.results import UnsupportedResult, result_text

PICTURE = Image.new("RGB", (2, 2))


@pytest.mark.parametrize(
    "result",
    [None, 7, "<f at 0x1f>", [], [(1, "a")], b"out", datetime.date.min, {"type": "image", "name": "cat.png"}],
)
def test_data_are_shown_as_in_trl(result):
    assert result_text("f", result) == str(result)


def test_text_blocks_are_shown_as_their_text():
    assert result_text("f", [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]) == "ab"


@pytest.mark.parametrize(
    "result",
    [
        *(PICTURE, {"pages": [PICTURE]}, SimpleNamespace(page=PICTURE), b"\x89PNG", object(), map(str, "a")),
        [{"type": "text", "text": "a"}, {"type": "image_url", "image_url": {"url": "data:,"}}],
    ],
)
def test_what_has_no_text_form_is_reported(result):
    with pytest.raises(UnsupportedResult, match="tool f has returned"):
        result_text("f", result)
