"""The modules, names, members and keywords of the releases still exist.

`tests/stored/released-names.txt` is frozen: a release adds lines to it, and nothing removes one. A line is `module`,
`module:name` or `module:name.member`, followed by the keywords that it took.
"""

from __future__ import annotations

from functools import reduce
from importlib import import_module
from importlib.util import find_spec
from inspect import signature

from tests.support import ROOT


def is_kept(line):
    path, *keywords = line.split()
    module, _, name = f"gvm_stream.{path}".partition(":")
    try:
        if not name:
            return find_spec(module) is not None
        found = reduce(getattr, name.split("."), import_module(module))
    except AttributeError:
        return False
    except ImportError as error:  # it may need a package that is not installed
        return not (error.name or "").startswith("gvm_stream")
    return not keywords or signature(found).parameters.keys() >= set(keywords)


def test_nothing_that_was_released_is_lost():
    lines = (ROOT / "tests" / "stored" / "released-names.txt").read_text().splitlines()
    assert [line for line in lines if not is_kept(line)] == []


def test_a_lost_module_name_member_or_keyword_is_noticed():
    lost = ("allocator.gone", "allocator:Gone", "allocator:Scored.gone", "allocator:Scored reward gone")
    assert not any(map(is_kept, lost))
