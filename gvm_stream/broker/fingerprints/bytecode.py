"""The variables that a function reads and changes, from its bytecode: a notebook's functions have no source file."""

from __future__ import annotations

import dis
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import Literal, NamedTuple

MUTATORS = frozenset({
    "add", "append", "appendleft", "clear", "discard", "extend", "insert", "move_to_end", "pop", "popitem", "popleft",
    "remove", "setdefault", "subtract", "update",
})  # fmt: skip


class Name(NamedTuple):
    kind: Literal["variable", "local", "attribute", "key"]
    text: str


GET = Name("attribute", "get")
AFTER_A_KEY = ("CALL", "CONST", "SMALL_INT")
"""Instructions which show that the constant before them is a whole argument."""


class Access(NamedTuple):
    path: tuple[Name, ...]
    """A variable with the attributes and constant keys that follow it, as in `options.limits["words"]`."""
    changes: bool


def nested_codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_codes(constant)


def instructions(code: CodeType) -> list[dis.Instruction]:
    return [
        step._replace(argrepr=repr(inner.co_consts[step.arg or 0])) if step.opname == "KW_NAMES" else step
        for inner in nested_codes(code)
        for step in dis.get_instructions(inner)
        if step.opname not in ("EXTENDED_ARG", "NOP")
    ]


def accesses(code: CodeType) -> list[Access]:
    """Return each use of a variable. The instructions of `a.b[c].d` all begin at the same place in the source."""
    found: list[Access] = []
    begun: dict[object, int] = {}
    end = -1  # the last instruction of the newest path
    for index, step in enumerate(steps := instructions(code)):
        action, _, target = step.opname.partition("_")
        place = step.positions and (step.positions.lineno, step.positions.col_offset)
        stores, attribute = action in ("STORE", "DELETE"), target in ("ATTR", "METHOD")
        if target.startswith(("GLOBAL", "NAME", "DEREF", "FAST")) and (stores or action == "LOAD"):
            text = step.argval if isinstance(step.argval, str) else step.argval[-1]
            outer = target in ("GLOBAL", "NAME") or text in code.co_freevars
            begun[place], end = len(found), index
            found.append(Access((Name("variable" if outer else "local", text),), stores and outer))
            continue
        mutates, name = attribute and step.argval in MUTATORS, None
        if attribute and not mutates and end == index - 1:
            name = Name("attribute", step.argval)
        elif step.opname == "LOAD_CONST" and isinstance(step.argval, str) and end == index - 1:
            name = Name("key", step.argval) if _is_subscript(steps[index + 1 : index + 4]) else None
            if found[-1].path[-1] == GET and steps[index + 1].opname.endswith(AFTER_A_KEY):
                found[-1] = found[-1]._replace(path=(*found[-1].path[:-1], Name("key", step.argval)))
        elif step.opname == "COPY" and end == index - 1 and steps[index + 1].opname == "LOAD_ATTR":  # as in a.b += 1
            end = index
        if name:
            found[-1] = found[-1]._replace(path=(*found[-1].path, name))
            begun[place], end = len(found) - 1, index + (name.kind == "key")
        if (stores or mutates) and place in begun:
            found[begun[place]] = found[begun[place]]._replace(changes=True)
        if index + 1 < len(steps) and steps[index + 1].is_jump_target:
            end = -1
    return found


def imported_modules(steps: list[dis.Instruction]) -> Iterator[str]:
    """Yield the modules that code imports. In `from a import b`, `a.b` may be one."""
    module = ""
    for step in steps:
        if step.opname == "IMPORT_NAME":
            yield (module := step.argval)
        elif step.opname == "IMPORT_FROM" and module:
            yield f"{module}.{step.argval}"


def computes_attribute_names(steps: list[dis.Instruction]) -> bool:
    """Return whether code uses `getattr` in another way than with a constant name."""
    for index in (index for index, step in enumerate(steps) if step.argval == "getattr"):
        rest = [step for step in steps[index + 2 : index + 12] if step.opname != "LOAD_ATTR"]
        if not (rest[1:] and rest[0].opname == "LOAD_CONST" and rest[1].opname.endswith(AFTER_A_KEY)):
            return True
    return False


def constant_keys(codes: Iterable[CodeType]) -> dict[Name, set[str]]:
    """Return the keys that are read, for each name that is only ever followed by a constant key."""
    following: dict[Name, set[Name | None]] = defaultdict(set)
    for path, _ in (access for code in codes for access in accesses(code)):
        for name, after in zip(path, (*path[1:], None), strict=True):
            following[name].add(after if after and after.kind == "key" else None)
    return {name: {key.text for key in keys if key} for name, keys in following.items() if None not in keys}


def _is_subscript(steps: list[dis.Instruction]) -> bool:
    step = next((step for step in steps if step.opname != "COPY"), steps[0])
    return step.opname.endswith("SUBSCR") or (step.opname, step.argrepr) == ("BINARY_OP", "[]")
