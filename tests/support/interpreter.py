"""Triton's kernels on a CPU."""

import pytest


def interpret_triton(monkeypatch):
    """Do what TRITON_INTERPRET does if it is set before Triton's import."""
    pytest.importorskip("triton")
    from triton.runtime.interpreter import InterpretedFunction
    from triton.runtime.jit import JITFunction

    monkeypatch.setattr(JITFunction, "__getitem__", lambda self, grid: InterpretedFunction(self.fn)[grid])
    monkeypatch.setattr(JITFunction, "__call__", lambda self, *a, **k: InterpretedFunction(self.fn)(*a, **k))
