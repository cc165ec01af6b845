"""Finds the program in a response. The choice never depends on the tests' results, so that a response with several
attempts gets only one of them judged."""

from __future__ import annotations

import ast
import re
import sys
import textwrap
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from gvm_stream.verify.code.syntax import (
    Definition,
    Function,
    Import,
    body_indent,
    bound_names,
    free_names,
    is_stub,
    parse,
    statements,
    used_names,
    walk,
)

ATTEMPTS = 8
"""Largest number of places at which the end of a piece of code is tried. Each costs a pass of the parser."""
MAX_QUOTATIONS = 64
_TAG = re.compile(
    r"^ *(?:<(?:code|python|solution)>|\[(?:PYTHON|BEGIN)])|(</(?:code|python|solution)>|\[(?:/PYTHON|DONE)]) *$", re.M
)
_FENCE = re.compile(r"`{3,}|~{3,}")
_PYTHON = re.compile(r"[ {.]*(?:i?python|pypy|py)[\d.]*\b", re.IGNORECASE)
_CODE_START = re.compile(r"^(?:(?:async )?def \w|class \w|import \w|from \S+ import |@\w|\w[\w, ]*= |print\()", re.M)
_DEFINES = re.compile(r"^[ \t]*(?:async )?(?:def|class) (\w+).*\n\s*\S", re.MULTILINE)
_READS = re.compile(r"\binput\b|stdin|fileinput|\b(?:open|read)\(0")
_WRITES = re.compile(r"\bprint\b|stdout|\.write")
_FAKES_INPUT = re.compile(r"stdin *= *(?:io\.)?StringIO|\bpatch\(|\bsubprocess\.")


def extract_program(response: str, names: Collection[str] = (), starter: str = "") -> str:
    """Return the program in a response, with what it needs from other code blocks.

    If the tests use `names`, it is the last block that defines one of them, or else the body of the function with which
    `starter` ends. Otherwise it is the last block that reads input and prints.
    """
    blocks = code_blocks(response)
    sources = [source for _, source in blocks]
    ranked = sorted(range(len(blocks)), key=lambda position: (blocks[position][0], position), reverse=True)
    if names:
        main = next((position for position in ranked if _defines(sources[position], names)), None)
        if starter and (main is None or len(blocks) == 1):
            bodies = [sources[position] for position in ranked if len(blocks) > 1] + [response.partition("```")[0]]
            if program := next(filter(None, (_continued(starter, body, names) for body in bodies)), ""):
                return program
    else:
        main = next((position for position in ranked if _is_script(sources[position])), None)
        if main is None and len(blocks) > 2 and (program := _joined_steps(sources)):
            return program
        if main is None:
            main = next((position for position in ranked if position and _WRITES.search(sources[position])), None)
    return _with_definitions(sources, ranked[0] if main is None else main, names)


def code_blocks(response: str) -> list[tuple[bool, str]]:
    """Return the code before the first fence and then the fenced blocks, each with whether it is marked as Python.
    Blocks in other languages are left out."""
    response = response.replace("\r\n", "\n")
    if statements(response) and not _TAG.match(response):
        return [(False, response)]
    if "```" not in response:
        response = _TAG.sub(lambda tag: "\n```" if tag[1] else "```python\n", response)
    blocks = [(False, _without_prose(response.partition("```")[0]))]
    for language, source in _fenced(re.sub(r"(?m)^`{3,}(?:markdown|md)$", "", response)):
        if _PYTHON.match(language) or (not language and source.strip()):
            blocks.append((bool(language), source if statements(source) else textwrap.dedent(source)))
    return _without_quotations(blocks)


def _without_quotations(blocks: list[tuple[bool, str]]) -> list[tuple[bool, str]]:
    """Leave out the blocks by which an explanation goes through the longest one. A single one may be a correction."""
    texts = [re.sub(r"\s+", " ", source).strip() for _, source in blocks]
    whole = max(range(1, len(texts)), key=lambda position: len(texts[position]), default=0)
    quoted = {position for position in range(whole + 1, len(texts))[:MAX_QUOTATIONS] if texts[position] in texts[whole]}
    return [block for position, block in enumerate(blocks) if len(quoted) < 2 or position not in quoted]


def _fenced(text: str) -> Iterator[tuple[str, str]]:
    """Yield language and content of each fenced block. Fences may share their lines with prose or code."""
    fence, language, quoted, attempts = "", "", False, 0
    lines: list[str] = []
    for line in re.findall(r".*\n|.+", text):
        line = re.sub(r"^ *> ?", "", line) if fence and quoted else line
        found = _FENCE.search(line)
        if not found:
            lines.append(line)
            continue
        before, after = line[: found.start()], line[found.end() :].strip()
        if fence:
            inside = not found[0].startswith(fence) or bool(before.strip() and (after or "#" in before))
            if inside or ((attempts := attempts + 1) <= ATTEMPTS and _ends_in_string("".join(lines))):
                lines.append(line)
                continue
            yield language, "".join(lines) + before.rstrip()
            fence = ""
            if not _PYTHON.fullmatch(after):  # a named language opens a block even if the last is open
                continue
        named = _PYTHON.match(after)
        code, closed, _ = after[named.end() if named else 0 :].strip().partition(found[0])
        if closed:
            yield "", code
        elif not before.strip(" \t>-*.0123456789") or " " not in after:
            begun = bool(_CODE_START.match(code))
            fence, language, attempts = found[0], "python" if begun else after, 0
            lines, quoted = [f"{code}\n"] * begun, before.strip() == ">"
    if fence:
        yield language, _without_prose("".join(lines))


def _ends_in_string(source: str) -> bool:
    try:
        parse(textwrap.dedent(source))
    except SyntaxError as error:
        return "unterminated triple-quoted" in error.msg
    return False


def _without_prose(text: str) -> str:
    """Return code that no fence sets apart from the sentences around it, or the text if there is none."""
    if statements(text):
        return text
    indented = textwrap.dedent("".join(re.findall(r"^(?: {4}|\t).*\n?", text, re.MULTILINE)))
    start = _CODE_START.search(text)
    return _valid_start(text[start.start() :] if start else indented) or text


def _valid_start(source: str) -> str:
    """Return the source up to the first statement that is not Python."""
    lines = source.split("\n")
    for _ in range(ATTEMPTS):
        try:
            parse("\n".join(lines))
        except SyntaxError as error:
            starts = [number for number, line in enumerate(lines[: error.lineno]) if line[:1].strip()]
            del lines[max(starts, default=0) :]
        else:
            return "\n".join(lines)
    return ""


def _defines(source: str, names: Collection[str]) -> bool:
    body = statements(source)
    if not body:  # a broken last attempt is still the last
        return any(name in names for name in _DEFINES.findall(source))
    defined = {node.name for node in walk(*body) if isinstance(node, Definition) and not is_stub(node)}
    for node in body:
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Lambda | ast.Name | ast.Attribute):
            defined |= bound_names(*node.targets)
    return not defined.isdisjoint(names)


def _is_script(source: str) -> bool:
    """Return whether code reads input and prints, and does more than to define how."""
    code = re.sub(r"(?m)(?:^| )#.*", "", source)
    if not (_READS.search(code) and _WRITES.search(code)) or _FAKES_INPUT.search(code):
        return False
    body = statements(source)
    if not body:
        return bool(_CODE_START.match(source))
    defined = {node.name for node in body if isinstance(node, Definition)}
    actions = [node for node in body if not isinstance(node, Definition | Import)]
    return not defined or not used_names(*actions).isdisjoint({*defined, "print"})


def _joined_steps(sources: Sequence[str]) -> str:
    """Return the program that several blocks build step by step, or an empty string if they make none."""
    steps = [source for source in sources[1:] if _does_something(statements(source))]
    last = max((position for position, step in enumerate(steps) if _READS.search(step)), default=len(steps))
    joined = ("\n".join(steps[: end + 1]) for end in range(last, len(steps))[:ATTEMPTS])
    return next(filter(_is_script, joined), "")


def _does_something(body: Sequence[ast.stmt]) -> bool:
    """Return whether a block is more than sample input or output that happens to be valid Python."""
    return any(not isinstance(node, ast.Expr) or isinstance(node.value, ast.Call) for node in body)


def _continued(starter: str, text: str, names: Collection[str]) -> str:
    """Return the starter with the text as the body of its last function, or an empty string if it is none. The first
    line, or all lines, may have lost their indentation. Of what follows the body, only new definitions are kept."""
    head, indent, text = starter.rstrip() + "\n", body_indent(starter), text.lstrip("\n")
    for source in (head + textwrap.indent(text, indent), _valid_start(head + indent + text.lstrip())):
        body = statements(source)
        own = [node for node in body if node.lineno <= head.count("\n")]
        if not own or (own[-1].end_lineno or 0) <= head.count("\n"):
            continue
        added = [node for node in walk(own[-1]) if getattr(node, "lineno", 0) > head.count("\n")]
        redefined = any(isinstance(node, Definition) and node.name in names for node in added)
        if not redefined and _returns(own[-1]):
            rest = [node for node in body[len(own) :] if _provides(node).isdisjoint(names)]
            return _with_definitions([_source(rest), _source(own)], 1, ())
    return ""


def _returns(definition: ast.AST) -> bool:
    """Return whether the last function in a definition gives a result, and not only the functions inside it do."""
    if isinstance(definition, ast.ClassDef):
        return _returns(definition.body[-1])
    own = [node for node in ast.iter_child_nodes(definition) if not isinstance(node, Definition)]
    return any(isinstance(node, ast.Return | ast.Yield | ast.YieldFrom) for node in walk(*own))


def _with_definitions(sources: Sequence[str], main: int, names: Collection[str]) -> str:
    """Return the block `main` after the statements of other blocks that make what it or the tests use."""
    bodies = [statements(source) for source in sources]
    corrected = bool(names) and _correct_helpers(bodies[main], bodies[main + 1 :], names)
    providers: dict[str, list[ast.stmt]] = {}
    for body in (*bodies[main + 1 :], *bodies[:main]):  # the nearest block before it has the last word
        found = defaultdict(list)
        for node in body:
            for name in _provides(node):
                found[name].append(node)
        bound = bound_names(*body)
        providers |= {name: nodes for name, nodes in found.items() if name in bound}
    known = {name for node in bodies[main] if isinstance(node, Definition | Import) for name in _provides(node)}
    missing = {*names, "*", *used_names(*bodies[main])} - bound_names(*bodies[main])
    needed: set[ast.stmt] = set()
    while missing and bodies[main]:
        known |= missing
        added = {node for name in missing for node in providers.get(name, ())} - needed
        needed |= added
        missing = {name for node in added for name in free_names(node)} - known
    if not needed and not corrected:
        return sources[main]
    nodes = [node for body in bodies for node in body if node in needed] + bodies[main]
    return _source(sorted(nodes, key=lambda node: getattr(node, "module", "") != "__future__"))


def _correct_helpers(body: list[ast.stmt], later: Sequence[list[ast.stmt]], names: Collection[str]) -> bool:
    """Replace the helper functions that later blocks write again, and return whether there were any."""
    functions = (node for block in later for node in block if isinstance(node, Function) and node.name not in names)
    newer = {node.name: node for node in functions if _returns(node) and "..." not in ast.unparse(node)}
    before = body.copy()
    body[:] = [newer.get(node.name, node) if isinstance(node, Function) else node for node in body]
    return body != before


def _provides(node: ast.stmt) -> set[str]:
    """Return the names that a statement defines, or whose values it may fill."""
    if isinstance(node, Definition):
        return {node.name}
    if isinstance(node, ast.Assert) or not used_names(node).isdisjoint({"print", "__name__"}):
        return set()  # an example of use
    if isinstance(node, ast.ImportFrom) and node.names[0].name == "*":
        return {"*"} if node.module in sys.stdlib_module_names else set()
    changed = [
        part.value
        for part in walk(node)
        if isinstance(part, ast.Attribute | ast.Subscript)
        and (isinstance(part.ctx, ast.Store) or not isinstance(node, ast.Assign))
    ]
    return bound_names(node) | {part.id for part in changed if isinstance(part, ast.Name)}


def _source(body: Sequence[ast.stmt]) -> str:
    return "".join(f"{ast.unparse(node)}\n" for node in body)
