"""Which values of a script make its reward another one."""

import decimal
import os
import subprocess
import sys

import pytest

from gvm_stream.broker.fingerprints.objects import FUNCTIONS, functions_fingerprint
from tests.support import ROOT

IMPORTS = "import argparse, collections, dataclasses, decimal, enum, functools, random, re, threading, numpy\n"
VALUES = [
    *("re.compile('a' * N)", "re.compile('a', 8 * N)", "re.compile('a' * N).match", "[1, [N]]", "[N, 3 - N]"),
    *("{'a', 'b', 'c', N}", "{word: N for word in {'a', 'b', 'c'}}", "decimal.Decimal(N)", "numpy.array([0, N])"),
    *("collections.deque([N])", "range(N)", "(min, max)[N - 1]", "functools.partial(max, N)", "{'a': lambda: N}"),
    *("functools.cache(lambda: N)", "collections.namedtuple('P', 'x')(N)", "functools.singledispatch(lambda x: N)"),
    *("numpy.float32(N)", "threading.Lock(), N"),
]
CALL = "\n def __call__(self, r): return self.x\n"
CHANGED = [
    *(f"X = {value}\ndef f(r): return X" for value in VALUES),
    "def f(r, *, x=N): return x",
    "def f(r): return dict(xN=r)",
    "class C: x: (int, str)[N - 1]\ndef f(r): return C",
    "def f(r): return r in {'a', 'b', 'c', N}",
    "f = functools.partial(lambda r, x: x, x=[N])",
    "f = (lambda x: lambda r: [x for _ in r])([N])",
    "def f(r): return f.x\nf.x = N",
    "class E(enum.Enum): A = N\ndef f(r): return E.A.value",
    f"class C:\n x = [N]{CALL}f = C()",
    f"@dataclasses.dataclass(slots=True, frozen=True)\nclass C:\n x: int{CALL}f = C(N)",
    f"class C:\n def __init__(self, x): self.x = x{CALL}f = C(N).__call__",
    f"class C:\n def set_x(self, x): self.x = x{CALL}f = C()\nf.set_x(N)",
    "X = {'calls': 0, 'limit': N}\ndef f(r): X['calls'] += 1; return X['limit']",
    "X = argparse.Namespace(calls=0, limit=N)\ndef f(r): X.calls += 1; return X.limit",
    "X, Y = [N], {}\ndef f(r): Y[X[0]] = X; return 1",
    "X, Y = {'a': 1}, {'a': 1, 'b': N}\ndef f(r): return (X if r else Y)['a'] + Y.get('b', 0)",
    "f = functools.partial(lambda r, x: x['a'], x={'a': N, 'b': 1})",
    "f = functools.partial(lambda r, x: x['a'] + x[r], x={'a': 1, 'b': N})",
    "f = functools.partial(lambda r, x: '{0.a}'.format(x), x=argparse.Namespace(a=N))",
    "X = argparse.Namespace(w_a=N)\ndef f(r): return getattr(X, f'w_{r}')",
    "X = argparse.Namespace(a=N)\ndef f(r): return getattr(X, 'a', 0)",
]
SAME = [
    "f = functools.partial(lambda r, x: x['limit'], x={'limit': 1, 'steps': N})",
    "class C:\n def __init__(s, x): s.x = x\n def __call__(s, r): return s.x['a']\nf = C({'a': 1, 'steps': N})",
    "f = functools.partial(lambda r, x: '{}'.format(x.a), x=argparse.Namespace(a=1, resume=N))",
    "X = argparse.Namespace(a=1, resume=N)\ndef f(r): return getattr(X, 'a', 0)",
    "X = 0\ndef f(r):\n global X\n X += 1",
    "X = {}\ndef f(r): X[r] = 1",
    "X = []\ndef f(r): X.append(r)",
    "X = collections.Counter()\ndef f(r): X['calls'] += 1",
    "X = collections.defaultdict(list)\ndef f(r): X[r].append(1)",
    "X = collections.defaultdict(int)\ndef f(r): return X[r]",
    "def f(r, cache={}): cache.setdefault(r, 1)",
    "def f(r): f.calls += 1\nf.calls = 0",
    "def g(n=0):\n def f(r):\n  nonlocal n\n  n += 1\n return f\nf = g()",
    "class C:\n n = 0\n def __call__(self, r): self.n += 1; self.last = r\nf = C()",
    f"class C:\n @functools.cached_property\n def x(self): return 1{CALL}f = C()",
    "f = functools.cache(lambda r: 1)",
    "X = random.Random()\ndef f(r): return X.random()",
    "X = argparse.Namespace(limit=1, steps=N)\ndef f(r): return X.limit",
    "X = {'limit': 1, 'steps': N}\ndef f(r): return X['limit'] + X.get('bonus', 0)",
    f"@dataclasses.dataclass\nclass C:\n x: int\n steps: int{CALL}f = C(1, N)",
    "def f(r):\n 'Version N.'\n return 1",
]


def source(script, number):
    return IMPORTS + "\n" * number + script.replace("N", str(number)).replace(f"{number}amespace", "Namespace")


def fingerprint(script, number):
    exec(source(script, number), names := {"__name__": "__main__"})
    return functions_fingerprint({"f": names["f"]})[0]


@pytest.mark.parametrize("script", CHANGED)
def test_a_corrected_value_is_a_change(script):
    first, again, corrected = (fingerprint(script, number) for number in (1, 1, 2))
    assert (again.changed(first), again.uncertain(first), corrected.changed(first)) == ([], [], [FUNCTIONS])


@pytest.mark.parametrize("script", SAME)
def test_counters_caches_and_options_that_the_reward_does_not_read_are_no_change(script):
    assert not fingerprint(f"{script}\nf('a'), f('b')", 2).changed(fingerprint(script, 1))


@pytest.mark.parametrize(
    ("script", "name"),
    [
        ("X = random.Random(N)\ndef f(r): return X.random()", "`X` (Random)"),
        ("X = [N]\ndef f(r): X.append(r)", "`X` (which the code itself changes)"),
        ("X = {N: 0, 3 - N: 0}\ndef f(r): return [*X]", "the order of `X`"),
        ("X = N\ndef f(r): return globals()[r]", "the variables that f reaches by `globals`"),
    ],
)
def test_what_cannot_be_compared_is_named(script, name):
    assert fingerprint(script, 2).uncertain(fingerprint(script, 1)) == [name]


def test_rows_of_a_table_count_even_if_they_share_their_label():
    script = "import pandas\nX = pandas.DataFrame({'gold': [N, 5]}, index=[0, 0])\ndef f(r): return X"
    assert fingerprint(script, 2).changed(fingerprint(script, 1)) == [FUNCTIONS]


def test_the_precision_of_decimals_counts():
    script = "decimal.getcontext().prec = N\ndef f(r): return decimal.Decimal(r) / 3"
    with decimal.localcontext():
        assert fingerprint(script, 2).changed(fingerprint(script, 1)) == ["the decimal context"]


def test_the_checksums_are_the_same_in_every_process():
    code = f"""from gvm_stream.broker.fingerprints.objects import functions_fingerprint
for script in {[source(script, 1) for script in CHANGED + SAME]!r}:
    exec(script)
    print(functions_fingerprint(dict(f=f))[0].parts)"""
    variables = (os.environ | {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": seed} for seed in "12")
    first, second = (subprocess.check_output([sys.executable, "-c", code], env=one) for one in variables)
    assert first.splitlines() == second.splitlines()
