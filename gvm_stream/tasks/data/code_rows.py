"""Makes a task for the verifier `code` of a row. HumanEval, MBPP, APPS, TACO and LiveCodeBench spread one over several
columns, which are found by their published names.

    data set       data.prompt_column  data.answer_column  also read
    HumanEval      prompt              test                entry_point
    MBPP           text or prompt      test_list           test_imports, test_setup_code
    APPS, TACO     question            input_output        starter_code
    LiveCodeBench  question_content    public_test_cases   private_test_cases, starter_code, metadata

The prompt gains MBPP's first test, which names the function. For the last three it gains the starter code, the
function's name, or the hint to use standard input. LiveCodeBench's compressed tests are read without unpickling them,
up to 512 MiB a row. Lists are not converted to linked lists or trees.
"""

from __future__ import annotations

import ast
import base64
import json
import pickletools
import re
import zlib
from collections.abc import Mapping
from itertools import accumulate, islice
from typing import NamedTuple

from msgspec.structs import astuple, replace

from gvm_stream.config import DataSection
from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.data.limits import MAX_UNPACKED_MIB
from gvm_stream.tasks.data.sources import RawRow
from gvm_stream.verify.code.extract import code_blocks
from gvm_stream.verify.code.gold import CodeGold, decoded, read_tests, source_text
from gvm_stream.verify.code.syntax import Definition, Import, is_stub, starter_statements

LIVE_COLUMNS = ("public_test_cases", "private_test_cases")
TEST_COLUMNS = ("test_list", "input_output", *LIVE_COLUMNS, "test", "tests", "test_cases", "test_code", "unit_tests")
"""Usual names of the column with the tests, the likeliest first."""
HELPER_COLUMNS = ("starter_code", "entry_point", "fn_name", "test_imports", "test_setup_code")
"""Further columns that a task is made of."""


class CodeRow(NamedTuple):
    prompt: str
    gold: str
    tests_left_out: int


def read_code_row(prompt: str, raw: RawRow, data: DataSection, max_kib: int) -> CodeRow:
    """Return the prompt with what a model has to know about the interface, and the tests as one gold answer.
    Raise ValueError if the row has no tests that can be read."""
    answer, row, column = raw.answer, raw.columns, data.answer_column
    if column in LIVE_COLUMNS:
        answer = [case for name in LIVE_COLUMNS for case in _live_cases(name, row.get(name))]
    gold, left_out = read_tests(answer, _entry(row, column)), 0
    if column in ("input_output", *LIVE_COLUMNS):
        gold, left_out = _within(gold, max_kib)
    starter, hint = source_text(row.get("starter_code") or "").rstrip(), ""
    if starter and starter not in prompt:
        hint = f"Use this code:\n```python\n{starter}\n```"
    elif gold.calls and gold.entry not in prompt:
        hint = f"Name the function `{gold.entry}`."
    elif gold.tests and column in ("input_output", *LIVE_COLUMNS):
        hint = "Read from standard input and write to standard output."
    elif column == "test_list" and (example := _example(gold.asserts)) not in prompt:
        hint = f"Your code should pass tests like this one:\n{example}"  # nothing else names the function
    if gold.asserts:  # MBPP's setup builds objects of the program's classes
        imports, setup = (source_text(row.get(name) or "") for name in ("test_imports", "test_setup_code"))
        gold = replace(gold, asserts="\n".join(filter(None, (imports, setup, gold.asserts))))
    if not gold.tests and not gold.starter:
        gold = replace(gold, starter=_starter(prompt, gold.entry, starter))
    if hint:
        prompt = f"{prompt.rstrip()}\n\n{hint}" + ("" if data.format == "chat" else "\n\n```python\n")
    elif data.format == "raw" and gold.starter == prompt:
        prompt = prompt.rstrip()  # a line break and its indentation are one token, so a bare one ends the function
    prompt.encode()  # raises a ValueError for a lone surrogate
    return CodeRow(prompt, gold.text(), left_out)


def _entry(row: Row, column: str) -> str:
    metadata = decoded(row.get("metadata")) if column in LIVE_COLUMNS else None
    named = metadata.get("func_name") if isinstance(metadata, Mapping) else None
    return str(named or row.get("entry_point") or row.get("fn_name") or "").strip()


def _example(asserts: str) -> str:
    tests = (node for node in starter_statements(asserts) if isinstance(node, ast.Assert))
    return next(map(ast.unparse, tests), "")


def _starter(prompt: str, entry: str, given: str) -> str:
    """Return the code that a row gives the model to complete, or else the imports in its prompt."""
    imports: list[str] = []
    for source in (given, prompt, *(source for _, source in reversed(code_blocks(prompt)))):
        body = starter_statements(source)
        if body and isinstance(body[-1], Definition) and (is_stub(body[-1]) or body[-1].name == entry):
            return source
        imports = imports or [ast.unparse(node) for node in body if isinstance(node, Import)]
    return "\n".join(imports)


def _live_cases(column: str, value: object) -> list[object]:
    if isinstance(value, str) and re.match(r"[A-Za-z0-9+/]{8}", value):
        value = _unpacked(column, value)
    cases = decoded(value) or []
    if not isinstance(cases, list):
        raise ValueError(f"{column} is {cases!r:.40}, expected a list of tests")
    return cases


def _unpacked(column: str, packed: str) -> str:
    """Return the text in base64 of zlib of a pickle. The pickle is only parsed, because loading it could run code."""
    try:
        unpacker = zlib.decompressobj()
        content = unpacker.decompress(base64.b64decode(packed), MAX_UNPACKED_MIB << 20)
        if not unpacker.eof:
            raise ValueError(f"it is truncated, or larger than {MAX_UNPACKED_MIB} MiB")
        steps = islice(pickletools.genops(content), 8)
        match [(op.name, value) for op, value, _ in steps if not re.search("PROTO|FRAME|MEMOIZE|PUT", op.name)]:
            case [(name, str(text)), ("STOP", _)] if "UNICODE" in name:
                return text
        raise ValueError("it holds other objects")
    except (ValueError, zlib.error) as error:
        raise ValueError(f"{column} is neither JSON nor a packed JSON text: {error}") from None


def _within(gold: CodeGold, max_kib: int) -> tuple[CodeGold, int]:
    """Return the gold answer without the largest tests that do not fit, and their number."""
    sizes = [len(json.dumps(astuple(test))) for test in (*gold.tests, *gold.calls)]
    fitting = sum(total <= max_kib << 10 for total in accumulate(sorted(sizes)))
    if sizes and not fitting:
        raise ValueError(f"the smallest test has {min(sizes) / 1024:.1f} KiB, verifier.code.tests_kib = {max_kib}")
    kept = set(sorted(range(len(sizes)), key=sizes.__getitem__)[:fitting])
    tests = [test for position, test in enumerate(gold.tests) if position in kept]
    calls = [call for position, call in enumerate(gold.calls) if position in kept]
    return replace(gold, tests=tests, calls=calls), len(sizes) - fitting
