"""Runs a program in a fork of the supervisor, with the result that it would have in an interpreter of its own."""

from __future__ import annotations

import atexit
import builtins
import gc
import os
import sys
from types import ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


def exit_status(main: Callable[[], None]) -> int:
    """Call a function, and return the exit status that it leads to. An error becomes the last line of the standard
    error."""
    try:
        main()
    except SystemExit as end:
        if isinstance(end.code, int | None):
            return (end.code or 0) & 255
        os.write(2, f"\n{end.code}".encode(errors="replace"))
        return 1
    except BaseException as error:
        text = " ".join(str(error.msg if isinstance(error, SyntaxError) else error)[:1000].split())
        os.write(2, f"\n{type(error).__name__}: {text}".removesuffix(": ").encode(errors="replace"))
        return 1
    return 0


def run_as_main(path: str) -> int:
    """Do what `python PATH` does, and return the exit status. Only the program's own objects are finalized, because
    taking the whole interpreter down takes longer than all the rest of a small test."""
    module = sys.modules["__main__"] = ModuleType("__main__")
    scope = vars(module)
    scope.update(__file__=path, __builtins__=builtins)
    sys.argv = [path]
    if status := exit_status(lambda: run_file(path, scope)):
        return status
    if threading := sys.modules.get("threading"):
        threading._shutdown()
    atexit._run_exitfuncs()
    flush(sys.stdout)
    sys.stdout = sys.__stdout__
    # Files that were left open write what they hold. Finalizers come first, as they may use the other names.
    newest_first = reversed(scope)
    for name in sorted(newest_first, key=lambda name: not hasattr(type(scope[name]), "__del__")):
        scope[name] = None
    gc.collect()
    flush(sys.stdout)
    return status


def run_file(path: str, scope: dict[str, Any], flags: int = 0) -> None:
    with open(path, "rb", buffering=0) as file:
        code = compile(file.read(), path, "exec", flags, dont_inherit=True)
    exec(code, scope)


def flush(stream: Any) -> None:
    try:
        stream.flush()
    except (ValueError, AttributeError):  # the program has closed or removed it
        pass
