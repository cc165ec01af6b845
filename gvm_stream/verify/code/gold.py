"""The tests of a program, and the forms in which data sets publish them."""

from __future__ import annotations

import ast
import io
import json
import re
import tokenize
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec


class StdioCase(msgspec.Struct, frozen=True):
    """Input and expected output of one run of the program."""

    stdin: str
    stdout: str


class Call(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Arguments and expected result of one call of the program's function."""

    args: list[Any]
    returns: Any


class CodeGold(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    tests: list[StdioCase] = []
    asserts: str = ""
    """Test code, which calls the program."""
    entry: str = ""
    """Function under test. It may be a method of the class `Solution`."""
    calls: list[Call] = []
    starter: str = ""
    """Code that the prompt gives. The program may use its imports and definitions, or continue where it ends."""
    apps: bool = False
    """Whether `calls` are written as in APPS: whole numbers as keys have become texts, and the results may each be
    wrapped in a list."""

    def __post_init__(self) -> None:
        if bool(self.tests) + bool(self.asserts) + bool(self.calls) != 1:
            raise ValueError("either tests, asserts or calls are needed")
        if self.calls and not self.entry:
            raise ValueError("calls need the name of the function as entry")
        if self.tests and self.starter:
            raise ValueError("a starter goes with asserts or calls, not with tests")

    def text(self) -> str:
        return json.dumps(msgspec.to_builtins(self))  # which keeps infinite numbers


def decoded(value: object) -> object:
    """Return the value in a JSON text, and anything else as it is. Raise ValueError for a broken JSON object."""
    if isinstance(value, str):
        try:
            return json.loads(value)
        except (ValueError, RecursionError) as error:
            if re.match(r"[\s\[]*\{", value):
                raise ValueError(f"not JSON: {error}") from None
    return value


def read_tests(value: object, entry: str = "") -> CodeGold:
    """Return the tests in a gold answer, which may be a JSON text. Raise ValueError if it holds none."""
    value = decoded(value)
    if not value:
        raise ValueError("there are no tests")
    if isinstance(value, str) or _is_lines(value):
        return CodeGold(asserts=source_text(value), entry=entry)
    if isinstance(value, list):
        value = _from_cases(value, entry)
    if not isinstance(value, Mapping):
        raise ValueError(f"expected test code, a list or an object, got {value!r:.40}")
    fields = {key: member for key, member in value.items() if member is not None}  # Parquet fills in absent members
    if "inputs" in fields:
        return _from_pairs(fields["inputs"], fields.get("outputs"), str(fields.get("fn_name") or entry))
    if "asserts" in fields:
        fields["asserts"] = source_text(fields["asserts"])
    try:
        return msgspec.convert({"entry": entry, **fields}, CodeGold)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def _from_cases(cases: Sequence[Any], entry: str) -> Mapping[str, object]:
    """Read a list of objects, which have `input` and `output` in LiveCodeBench."""
    if not all(isinstance(case, Mapping) and {"input", "output"} <= case.keys() for case in cases):
        return {"tests": cases}
    if not entry and any(case.get("testtype") == "functional" for case in cases):
        raise ValueError("functional tests need the name of the function, as func_name in the column metadata")
    return {"inputs": [case["input"] for case in cases], "outputs": [case["output"] for case in cases]}


def _from_pairs(inputs: object, outputs: object, entry: str) -> CodeGold:
    if not (isinstance(inputs, list) and isinstance(outputs, list) and len(inputs) == len(outputs)):
        raise ValueError("inputs and outputs must be lists of the same length")
    if not inputs:
        raise ValueError("there are no tests")
    pairs = list(zip(inputs, outputs, strict=True))
    if not entry:
        return CodeGold([StdioCase(_text(given).replace("\r\n", "\n"), _text(expected)) for given, expected in pairs])
    if all(isinstance(given, list) for given in inputs):
        return CodeGold(calls=[Call(*pair) for pair in pairs], entry=entry, apps=True)
    with suppress(AttributeError, TypeError, ValueError, RecursionError):
        calls = [
            Call([json.loads(line) for line in given.split("\n") if line.strip()], json.loads(expected))
            for given, expected in pairs
        ]
        return CodeGold(calls=calls, entry=entry)
    raise ValueError(f"the inputs of {entry} must be lists of arguments, or inputs and outputs one JSON value a line")


def source_text(value: object) -> str:
    """Return code that is given as a text, as a list of lines, or as such a list in the cell of a table."""
    if isinstance(value, str) and value.lstrip().startswith("["):
        # NumPy writes no commas, so that Python would join the lines.
        with suppress(tokenize.TokenError, SyntaxError, ValueError):
            tokens = [each for each in tokenize.generate_tokens(io.StringIO(value).readline) if each.string.strip()]
            if all(each.type == tokenize.STRING or each.string in "[,]" for each in tokens):
                return _text([ast.literal_eval(each.string) for each in tokens if each.type == tokenize.STRING])
    return _text(value)


def _is_lines(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(line, str) for line in value)


def _text(value: object) -> str:
    if value is None or isinstance(value, Mapping):
        raise ValueError(f"expected a text or a list of lines, got {value!r:.40}")
    return "".join(f"{line}\n" for line in value) if isinstance(value, list) else str(value)
