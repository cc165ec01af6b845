"""The settings that a script has made in libraries, as code for the processes that run its functions."""

from __future__ import annotations

import csv
import decimal
import locale
import sys
from collections.abc import Iterable, Iterator
from types import FunctionType, ModuleType

_DECIMAL = """import decimal
for _context in (decimal.DefaultContext, decimal.getcontext()):  # new threads copy the first
    _context.prec, _context.rounding, _context.Emin, _context.Emax = {0.prec}, {0.rounding!r}, {0.Emin}, {0.Emax}
    _context.traps = {{_signal: _signal.__name__ in {1} for _signal in _context.traps}}"""


def settings_code(packages: set[str]) -> str:
    """Return statements that repeat the usual process-wide settings, for functions that use these packages."""
    context = decimal.getcontext()
    lines = [
        _DECIMAL.format(context, sorted(signal.__name__ for signal, trapped in context.traps.items() if trapped)),
        f"sys.setrecursionlimit({sys.getrecursionlimit()})",
        f"sys.set_int_max_str_digits({sys.get_int_max_str_digits()})",
        f"import csv, locale\ncsv.field_size_limit({csv.field_size_limit()})",
        f"with contextlib.suppress(locale.Error): locale.setlocale(locale.LC_ALL, {locale.setlocale(locale.LC_ALL)!r})",
    ]
    if "numpy" in packages:
        numpy = sys.modules["numpy"]
        printing = {name: one for name, one in numpy.get_printoptions().items() if type(one) in (bool, int, str)}
        lines.append(f"import numpy\nnumpy.seterr(**{numpy.geterr()})\nnumpy.set_printoptions(**{printing})")
    if packages & {"mpmath", "sympy"}:
        lines.append(f"import mpmath\nmpmath.mp.prec = {sys.modules['mpmath'].mp.prec}")
    return "\n".join(lines)


def patches(modules: Iterable[ModuleType]) -> Iterator[str]:
    """Yield the functions and methods of installed modules that the script has replaced by its own."""
    script = vars(sys.modules["__main__"])
    for module in modules:
        own = {f"{module.__name__}.{name}": one for name, one in vars(module).items()}
        classes = {name: one for name, one in own.items() if issubclass(type(one), type)}
        own |= {f"{name}.{method}": one for name, kind in classes.items() for method, one in vars(kind).items()}
        yield from (name for name, one in own.items() if type(one) is FunctionType and one.__globals__ is script)
