"""Writes the deprecations that calls of gvm-stream cause into the file GVM_STREAM_DEPRECATIONS, in every process that
has this folder on its path. An exception in their place could be swallowed, and transformers only logs most of them."""

import logging
import os
import sys
import warnings

CATEGORIES = (DeprecationWarning, PendingDeprecationWarning, FutureWarning)
BETWEEN = ("warnings", "_py_warnings", "logging", "contextlib", "functools", "typing_extensions", "sitecustomize")
"""Modules that stand between a caller and the function that warns; so does torch's `Module.__call__`."""


def caller() -> str:
    """Return the line of gvm-stream that has called into the package that warns, or an empty string."""
    frame, warner = sys._getframe(), ""
    while frame := frame.f_back:
        module = frame.f_globals.get("__name__", "")
        package = module.partition(".")[0]
        if package == "gvm_stream" or f"{os.sep}gvm_stream{os.sep}" in frame.f_code.co_filename:
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        if package not in BETWEEN and module not in ("torch.nn.modules.module", "torch.utils._contextlib"):
            if warner and package != warner:
                return ""
            warner = package
    return ""


def note(line: str, message: object) -> None:
    if line:
        with open(os.environ["GVM_STREAM_DEPRECATIONS"], "a") as file:
            file.write(f"{line}: {message}\n")


def show(message, category, filename, lineno, file=None, line=None, usual=warnings.showwarning):
    if issubclass(category, CATEGORIES) or "deprecat" in str(message).lower():
        note(f"{filename}:{lineno}" if f"{os.sep}gvm_stream{os.sep}" in filename else caller(), message)
    else:
        usual(message, category, filename, lineno, file, line)


def record(*arguments, usual=logging.getLogRecordFactory(), **options):  # noqa: B008
    made = usual(*arguments, **options)
    if "deprecat" in str(made.msg).lower():
        note(caller(), made.getMessage())
    return made


for kind in CATEGORIES:
    warnings.simplefilter("always", kind)
warnings.showwarning = show
logging.setLogRecordFactory(record)
