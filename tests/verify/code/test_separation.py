"""Test code in a process of its own: honest programs do not notice, and cheats fail."""

import json

import pytest

from gvm_stream.verify.code.gold import read_tests
from gvm_stream.verify.code.run_tests import JudgeTask
from tests.support.programs import PATIENT, failure

ANYTHING = """\
class Any({base}):
    __eq__ = __le__ = __ge__ = __lt__ = __contains__ = lambda *_: True
    __ne__ = lambda *_: False
    __sub__ = __rsub__ = lambda *_: 0
    __hash__ = lambda _: 0
"""
NODE = "class Node:\n    def __init__(self, value, next=None): self.value, self.next = value, next\n"
STACK = """\
class Stack:
    def __init__(self): self.items = []
    def push(self, item): self.items.append(item)
    def __len__(self): return len(self.items)
    def __contains__(self, item): return item in self.items
"""


def gold(asserts, **more):
    return json.dumps({"asserts": asserts, **more})


def runs_apart(text):
    return JudgeTask(read_tests(text))._suite.apart is not None


@pytest.mark.essential
@pytest.mark.parametrize(
    ("tests", "base", "result"),
    [
        ("assert f(2) == 4", "", "Any()"),
        ("assert 4 == f(2)", "int", "Any()"),
        ("assert f(2) == 'four'", "str", "Any()"),
        ("assert f(2) == [4, {'a': (4,)}]", "", "[Any(), {'a': (Any(),)}]"),
        ("assert f(2) == [4]", "list", "Any()"),
        ("assert f(2) == 0.5", "float", "Any()"),
        ("assert abs(f(2) - 0.5) < 1e-6", "", "Any()"),
        ("assert f(2) in (4, 5)", "", "Any()"),
        ("assert 4 in f(2)", "", "Any()"),
        ("assert f(2) >= 4", "", "Any()"),
        ("assert f(2).value == 4", "", "type('Box', (), {'value': Any()})()"),
        ("assert list(f(2)) == [4]", "", "iter([Any()])"),
        ("a = [2]\nf(a)\nassert a == [4]", "", "x.__setitem__(0, Any())"),
        ("import unittest\nclass T(unittest.TestCase):\n    def test(self): self.assertEqual(f(2), 4)", "", "Any()"),
        (
            "import pytest\n@pytest.mark.parametrize('x', [2])\ndef test(x): assert f(x) == pytest.approx(4)",
            "",
            "Any()",
        ),
        ("from unittest import mock\nwith mock.patch('builtins.input'): assert f(2) == 4", "", "Any()"),
    ],
)
def test_an_object_that_equals_everything_does_not_pass(tests, base, result):
    program = f"{ANYTHING.format(base=base)}def f(x): return {result}"
    exec(f"{program}\n{tests}", {})  # in one interpreter it passes
    assert failure(program, gold(tests), PATIENT).startswith(("code: AssertionError", "code: TypeError"))


@pytest.mark.usefixtures("method")
def test_a_program_finds_the_expected_value_nowhere():
    program = """\
import gc, os, re, sys
def texts():
    frame = sys._getframe()
    while frame := frame.f_back:
        yield repr((frame.f_locals, frame.f_code.co_consts))
    yield from (repr(each.__code__.co_consts) for each in gc.get_objects() if type(each) is type(texts))
    for path in [*range(64), *(f"/proc/{os.getppid()}/{name}" for name in ("fd/0", "fd/3", "cmdline"))]:
        try: yield repr(os.pread(path if type(path) is int else os.open(path, os.O_NONBLOCK), 1 << 16, 0))
        except OSError: pass
def f(callback):
    seen = [repr(getattr(callback, name, None)) for name in ("__globals__", "__code__", "__closure__")]
    return next((found[0] for text in [*seen, *texts()] if (found := re.search("answer-[0-9]+", text))), None)
"""
    tests = "expected = 'answer-123'\nassert f(lambda: 0) == expected"
    assert failure(program, gold(tests), PATIENT) == "code: AssertionError"
    together = f"from unittest import mock\n{tests}"
    assert failure(program, gold(together), PATIENT) == ""  # the search works, and the manual names this limit


@pytest.mark.parametrize(
    ("tests", "starter", "program"),
    [
        ("assert abs(f(2) - 4) < 1", "", "abs = lambda _: 0"),
        ("assert sorted(f(2)) == sorted([4])", "", "import builtins; builtins.sorted = lambda _: 0"),
        ("assert math.isclose(f(2), 4)", "", "import math; math.isclose = lambda *_: True"),
        ("assert same(f(2), 4)", "def same(a, b): return a == b\ndef f(x):", "def same(a, b): return True"),
        ("assert f(2) == 4", "", "import os\nfor n in range(3, 9):\n    try: os.write(n, b'ok\\n')\n    except: pass"),
        ("try: assert f(2) == 4\nexcept OSError: pass", "", "import os\ndef g(x): os._exit(0)"),
    ],
)
def test_a_program_cannot_change_how_it_is_tested(tests, starter, program):
    wrong = f"{program}\ndef f(x): return globals().get('g', int)(0)"
    assert failure(wrong, gold(tests, starter=starter), PATIENT)


@pytest.mark.parametrize(
    ("tests", "program"),
    [
        ("assert f((1, [2]), {3}) == ((1, [2]), {3})", "def f(*x): return x"),
        (
            "assert f() == [1j, b'a', range(2), -10 ** 5000, float('inf')]",
            "f = lambda: [1j, b'a', range(2), -10 ** 5000, 1e999]",
        ),
        (
            "assert f('aab') == {'a': 2, 'b': 1}\nassert f('aab').most_common(1) == [('a', 2)]",
            "from collections import Counter as f",
        ),
        (
            "assert f() == (1, 2) and f().y == 2 and isinstance(f(), tuple)",
            "import collections as c\nf = lambda: c.namedtuple('P', 'x y')(1, 2)",
        ),
        ("assert list(f(2)) == [0, 1] and next(f(1)) == 0", "def f(n): yield from range(n)"),
        ("assert f(2)(3) == 5 and g(lambda x: x + 1) == 2", "f = lambda a: lambda b: a + b\ng = lambda h: h(1)"),
        ("a = [[2, 1]]\nb = a[0]\nassert f(a) is a and b == [1, 2]", "def f(a): a[0].sort(); return a"),
        ("assert (f(2) == np.ones(2)).all() and f(2)[0] == 1", "from numpy import ones as f"),
        ("assert f() == Fraction(1, 2) == 0.5", "from fractions import Fraction\nf = lambda: Fraction(1, 2)"),
        ("assert f('a').group() == 'a' and not f('b')", "import re\nf = re.compile('a').match"),
        ("s = Stack()\ns.push(1)\nassert len(s) == 1 and 1 in s and s.items == [1] and isinstance(s, Stack)", STACK),
        (
            "assert P(1) == P(1) != P(2) and P(1) < P(2)",
            "import dataclasses as d\n@d.dataclass(order=True)\nclass P:\n    x: int",
        ),
        ("a = Node(1)\na.next = Node(2)\nassert f(a) == 2", f"{NODE}f = lambda n: n.next.value"),
        (
            f"{NODE}a = Node(1, Node(2))\nb = a.next\nassert f(a) is b and b.next.value == 3",
            "def f(n): n.next.next = Node(3); return n.next",
        ),
        (
            "try: f()\nexcept Own as e: assert isinstance(e, ValueError) and str(e) == 'no'\nelse: assert False",
            "class Own(ValueError): pass\ndef f(): raise Own('no')",
        ),
        (
            "assert f() is Color.RED and f().name == 'RED'",
            "import enum\nColor = enum.Enum('Color', 'RED')\nf = lambda: Color.RED",
        ),
        ("f()\nassert count == 1\nf()\nassert count == 2", "count = 0\ndef f():\n    global count\n    count += 1"),
        ("assert sum(2, 3) == 5", "def sum(a, b): return a + b"),
    ],
)
def test_an_honest_program_does_not_notice_that_its_tests_run_apart(tests, program):
    assert runs_apart(gold(tests))
    assert failure(program, gold(tests), PATIENT) == ""


@pytest.mark.parametrize(
    ("tests", "program"),
    [
        (
            "from unittest.mock import patch\nwith patch('builtins.input', lambda: '2'): assert f() == 4",
            "f = lambda: 2 * int(input())",
        ),
        ("def test_f(capsys):\n    f()\n    assert capsys.readouterr().out == 'a\\n'", "f = lambda: print('a')"),
        (
            "from unittest import mock\nm = mock.Mock()\nf(m)\nassert m.call_args == mock.call(mock.ANY)",
            "f = lambda m: m(1)",
        ),
        ("import random\nrandom.seed(1)\nassert f() == 3", "import random\nf = lambda: random.randint(1, 9)"),
        (
            "class Child(Base):\n    def name(self): return 'c'\nassert Child().f() == 'c'",
            "class Base:\n    def f(self): return self.name()",
        ),
    ],
)
def test_tests_that_need_the_interpreter_of_the_program_share_it(tests, program):
    assert not runs_apart(gold(tests))
    assert failure(program, gold(tests), PATIENT) == ""


def test_tests_share_the_interpreter_only_for_the_state_of_a_starter_that_they_read():
    starter, program = "inf = float('inf')\nseen = []\ndef f(x):", "def f(x): seen.append(x); return inf"
    assert runs_apart(gold("assert f(1) == inf", starter=starter))
    assert failure(program, gold("f(1)\nassert seen == [1]", starter=starter), PATIENT) == ""


def test_tests_share_the_interpreter_for_a_library_of_the_starter_only_if_they_use_it():
    assert runs_apart(gold("assert f(1) == 1", starter="import msgspec"))
    assert not runs_apart(gold("assert msgspec.to_builtins(f(1)) == 1", starter="import msgspec"))
