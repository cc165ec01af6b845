"""A value that tests and program both hold is one value, as in plain Python, although each has its own process."""

import json
import random

import pytest

from gvm_stream.config import CodeSection
from gvm_stream.verify.code import verify_code
from gvm_stream.verify.code.gold import read_tests
from gvm_stream.verify.code.run_tests import JudgeTask
from gvm_stream.verify.verdict import VerdictUnscorable
from tests.support.effort import effort
from tests.support.programs import PATIENT, failure

STARTER = """\
import array, collections, numpy
class Node:
    def __init__(self): self.value = 0
class Slots:
    __slots__ = ('value', 'next')
"""
TOOLS = """
def make{side}(kind):
    return [
        [], {{}}, set(), collections.deque(maxlen=4), collections.OrderedDict(), collections.defaultdict(list),
        collections.Counter(), bytearray(), array.array('i'), numpy.arange(6), numpy.zeros((3, 2)).T, Node(), Slots(),
        ValueError('no'), ([], {{}}), [*range(300, 450)], 'text %d' % kind, kind + 0.5,
    ][kind]

def members{side}(value):
    if isinstance(value, dict): return [*value.values()]
    if isinstance(value, (list, tuple, collections.deque)): return [*value]
    if isinstance(value, numpy.ndarray): return [value[1:], value[::-1], value.T]
    return [getattr(value, name) for name in ('value', 'next') if hasattr(value, name)]

def pick{side}(value, n):
    found = members{side}(value)
    return found[n % len(found)] if found else value

def change{side}(value, other, n):
    if isinstance(value, dict):
        if n % 3 == 0 and value: del value[next(iter(value))]
        elif n % 3 == 1 and value and hasattr(value, 'move_to_end'): value.move_to_end(next(iter(value)))
        else: value[n % 5] = other
    elif isinstance(value, (list, collections.deque)):
        if n % 4 == 0 and value: del value[n % len(value)]
        elif n % 4 == 1: value.reverse()
        elif n % 4 == 2 and value: value[n % len(value)] = other
        else: value.append(other)
    elif isinstance(value, set):
        if n % 4 == 0 and value: value.pop()
        else: value ^= {{n, n % 7 * 8}}
    elif isinstance(value, (bytearray, array.array)): value.append(n)
    elif isinstance(value, numpy.ndarray): value[:1] += n
    elif isinstance(value, (Node, Slots, ValueError)):
        if n % 3 == 0 and hasattr(value, 'next'): del value.next
        else: setattr(value, 'next' if n % 2 else 'value', other)

def show{side}(*values):
    seen, texts, pending = {{}}, [], [*values]
    for value in pending:
        if isinstance(value, (int, float, str)): texts.append(repr(value))
        elif id(value) in seen: texts.append('#%d' % seen[id(value)])
        else:
            seen[id(value)] = len(seen)
            if isinstance(value, numpy.ndarray): texts.append(repr(value.tolist()))
            elif isinstance(value, (set, bytearray, array.array)): texts.append(repr(list(value)))
            else:
                keys = [*value] if isinstance(value, dict) else len(members{side}(value))
                texts.append(type(value).__name__ + repr(keys))
                pending += members{side}(value)
    return ' '.join(texts)
"""
PROGRAM = f"""{TOOLS.format(side="_there")}
class Box:
    pass
box, variables = Box(), [[], [], []]
box.held = {{}}
def take(): return handed
handed = None
def keep(n, value): variables[n] = value
def kept(n): return variables[n]
def change_kept(n, other, how): change_there(variables[n], variables[other], how)
def show_kept(): return show_there(*variables, box.held)
def is_kept(n, value): return variables[n] is value
def call_back(n, callback):
    change_kept(n, n, 7)
    callback(variables[n])
    return show_kept()
"""
STEPS = [
    "{a} = make({kind})",
    "{a} = make_there({kind})",
    "{a} = pick({b}, {n})",
    "{a} = pick_there({b}, {n})",
    "{a} = kept({slot})",
    "{a} = box.held",
    "keep({slot}, {a})",
    "box.held = {a}",
    "handed = {a}",
    "{a} = take()",
    "change({a}, {b}, {n})",
    "change({a}, {b}, {n})",
    "change(box.held, {a}, {n})",
    "change_there({a}, {b}, {n})",
    "change_kept({slot}, {other}, {n})",
    "seen.append(call_back({slot}, lambda value: change(value, {a}, {n})))",
    "seen.append(is_kept({slot}, {a}) if not isinstance({a}, int) else None)",
    "seen.append(show(a, b, c))",
    "seen.append(show_kept())",
]
KINDS = 18
RELEASED = "for _ in range(200): show_there([[]])\n"
"""Enough calls that both processes begin to forget values."""
LARGE = "crowd = [[n] for n in range(300)]\nbox.crowd = crowd\n"
"""Enough values that they are checked in batches."""


def in_plain_python(program, tests):
    scope = {}
    exec(f"{program}\n{tests}", scope)
    return scope


def passes(program, tests, starter=""):
    gold = json.dumps({"asserts": tests, "starter": starter})
    assert JudgeTask(read_tests(gold))._suite.apart
    return not failure(program, gold, PATIENT)


def random_steps(rng, count):
    lines = []
    for _ in range(count):
        names = {"a": rng.choice("abc"), "b": rng.choice("abc"), "slot": rng.randrange(3), "other": rng.randrange(3)}
        lines.append(rng.choice(STEPS).format(kind=rng.randrange(KINDS), n=rng.randrange(100), **names))
    return "\n".join(lines)


@pytest.mark.parametrize("seed", range(effort(6, 300)))
def test_random_changes_to_shared_values_show_what_they_show_in_plain_python(seed):
    start = TOOLS.format(side="") + ("", RELEASED, RELEASED + LARGE)[seed % 3] + "a, b, c, seen = [], {}, Node(), []\n"
    tests = f"assert kept(0) == []\n{start}{random_steps(random.Random(seed), 400)}"
    seen = in_plain_python(STARTER + PROGRAM, tests)["seen"]
    assert passes(PROGRAM, f"{tests}\nassert seen == {seen!r}", STARTER)


KEEPER = "class Keeper:\n    def __init__(self, value): self.value = value\n    def get(self): return self.value\n"
COPIER = f"import copy\n{KEEPER.replace('= value', '= copy.deepcopy(value)')}"


@pytest.mark.essential
@pytest.mark.parametrize("expects_change", [True, False])
@pytest.mark.parametrize("program", [KEEPER, COPIER], ids=["keeps", "copies"])
def test_tests_can_tell_whether_a_program_copies_its_argument(program, expects_change):
    tests = f"given = [1]\nkeeper = Keeper(given)\ngiven.append(2)\nassert len(keeper.get()) == {1 + expects_change}"
    assert passes(program, tests) == (expects_change == (program == KEEPER))


@pytest.mark.parametrize(
    ("tests", "program", "starter"),
    [
        (
            "rows = [[] for _ in range(300)]\nk = Keeper(rows)\nfor _ in range(100):\n"
            "    assert f(k) == 1\n    rows[5].pop()",
            f"{KEEPER}def f(k): k.value[5].append(0); return len(k.value[5])",
            "",
        ),
        ("log.append(1)\nassert f() == [1]", "log = []\ndef f(): return [*log]", ""),
        ("t = (1, 2)\nk = Keeper(t)\nassert k.get() is t and k.get() is k.value", KEEPER, ""),
        ("k = Keeper(1)\nvars(k)['value'] = 2\nassert k.get() == 2", KEEPER, ""),
        ("d = {1: 1, 2: 2}\nfor key in f(d): d[key] = 0\nassert d == {1: 0, 2: 0}", "f = iter", ""),
        ("d = {}\nk = Keeper(d)\nd[k] = [1]\nassert k.get()[k] is d[k] and f(d) == {k}", f"{KEEPER}f = set", ""),
        ("a = np.arange(6).reshape(2, 3)\nf(a)[0] = 9\nassert a[1, 0] == 9", "f = lambda a: a[1]", ""),
        ("a = np.zeros(4)\nk = Keeper(a[::2])\na[2] = 1\nassert k.get()[1] == 1", KEEPER, ""),
        ("a = np.zeros(4)\nf(a[1:])\nassert a.tolist() == [0, 1, 1, 1]", "def f(a): a += 1", ""),
        ("b = bytearray(2)\nf(b)[0] = 7\nassert b[0] == 7", "f = memoryview", ""),
        ("def g(): pass\nassert (f(g), f(g)) == (1, 2)", "def f(g): g._n = getattr(g, '_n', 0) + 1; return g._n", ""),
        (
            "try: f()\nexcept* KeyError as e: cause = e.exceptions[0].__cause__\nassert isinstance(cause, OSError)",
            "def f():\n    try: raise KeyError from OSError()\n    except KeyError as e: raise ExceptionGroup('', [e])",
            "",
        ),
        (
            "import time\ndone = []\nassert f(done) is None\nwhile not done: time.sleep(0.01)\nassert done == [1]",
            "import threading\ndef f(done): threading.Timer(0.05, done.append, [1]).start()",
            "",
        ),
        (
            "Node()\nf()\nassert Node.made == 2",
            "def f(): Node()",
            "class Node:\n    made = 0\n    def __init__(self): Node.made += 1",
        ),
        ("s = set([7, 15, 23])\nassert f(s) == list(s)", "f = list", ""),
        ("s = set('abcde')\nassert f(s) == list(s)", "f = list", ""),
        ("s = frozenset([7, 15, 23])\nassert f(s) == list(s)", "f = list", ""),
        ("s, t = set([7, 15]), set([7, 15])\nassert f(s) == t.pop()", "f = lambda s: s.pop()", ""),
        ("assert list(f()) == [7, 33, 64]", "def f(): s = set(range(70)); s ^= s - {7, 33, 64}; return s", ""),
        ("s = {Node() for _ in range(30)}\nassert f(s)", "f = lambda s: all(n in s for n in s)", STARTER),
        ("LIMIT = 2\nassert f() == 2", "f = lambda: LIMIT", "LIMIT = 1"),
        ("note(1)\nassert f() == [1, 2]", "f = lambda: note(2)", "def note(x, all=[]): all.append(x); return all"),
    ],
)
def test_what_passes_in_plain_python_passes(tests, program, starter):
    in_plain_python(f"import numpy as np\n{starter}\n{program}", tests)
    assert passes(program, tests, starter)


@pytest.mark.parametrize(
    ("tests", "program"),
    [
        ("row = np.array([1, 2, 77])\nassert f(row[:2]) == row[2]", "f = lambda view: view.base[2]"),
        ("class Game:\n    _word = 77\n    def guess(self): pass\nassert f(Game()) == 77", "f = lambda g: g._word"),
    ],
)
def test_a_program_gets_only_what_it_is_given(tests, program):
    in_plain_python(f"import numpy as np\n{program}", tests)
    assert not passes(program, tests)


@pytest.mark.parametrize(
    "tests",
    [
        "for n in range(3000): assert Keeper([[n], {n: n}]).get()[0] == [n]",
        "for n in range(3000):\n    ring = [[]]\n    ring[0].append(ring)\n    assert length(ring) == 1",
        "data = list(range(100_000))\nk = Keeper(data)\nfor n in range(3000): assert length([n]) == 1",
    ],
    ids=["values that the tests drop", "cycles", "a large list that both keep"],
)
def test_many_calls_take_no_time_for_the_values_of_earlier_ones(tests):
    program = f"{KEEPER}length = len"
    assert failure(program, json.dumps({"asserts": tests}), CodeSection(cpu_s=10.0, wall_s=60.0)) == ""


COUNTER = "count = 0\ndef f():\n    global count\n    count += 1\n    return count"


@pytest.mark.parametrize(
    ("tests", "program"),
    [
        ("assert f() == 1\ncount = 0\nassert f() == {}", COUNTER),
        ("f()\ncount = 0\nf()\nassert count == {}", COUNTER),
        ("f()\nbefore = count\ncount = before - 1\nassert f() == count == {}", COUNTER),
        ("def test():\n    global count\n    f()\n    count = 0\n    assert f() == {}", COUNTER),
        ("f(1)\nmemo = dict()\nassert f(2) == {}", "memo = {}\ndef f(n): memo[n] = n; return len(memo)"),
        ("def reset():\n    global n\n    n = 1\nassert f(reset) == {}", "n = 2\ndef f(g): g(); return n"),
    ],
)
def test_tests_can_reset_a_variable_of_the_program(tests, program):
    assert passes(program, tests.format(1))
    assert not passes(program, tests.format(2))


@pytest.mark.parametrize(
    ("tests", "body"),
    [
        ("x = 77\nassert f() == x", "return x"),
        ("for x in (77, 78): assert f() == x", "return x"),
        ("x = 77\nassert f() == eval('x')", "return x"),
        ("x = []\nif f() != 77: x.append(1)\nf()\nassert x == []", "x = []"),
        ("x = True\nif f() != 77: x = False\nf()\nassert x", "x = True"),
        ("x = 0\nx += f() == 77\nf()\nassert x == 1", "x = 1"),
    ],
)
def test_a_program_cannot_claim_a_variable_of_the_tests_by_defining_it(tests, body):
    assert not passes(f"x = None\ndef f():\n    global x\n    {body}", tests)


@pytest.mark.parametrize(("members", "marks"), [([1, 1], "xx......"), ([1], "x"), ([1], "xooooooo"), ([1], ".....x..")])
def test_a_program_cannot_forge_a_set(members, marks):
    forged = f"lambda _: [{members}, ['0 0 0:{marks}']]"
    program = f"import sys\nsys.modules['jail.mutables'].SET.read = {forged}\ndef f(): return {{5}}"
    assert passes(program, "s = f()\nassert list(s) == [1] and 1 in s and 2 not in s and s != {1, 2}")


def test_tests_compute_with_the_precision_of_the_program_but_not_with_its_range():
    program = "from decimal import *\ngetcontext().prec = 3\ngetcontext().Emin = 0\ndef f(): return Decimal(10) / 3"
    assert passes(program, "from decimal import Decimal\nassert f() == Decimal(10) / 3 and Decimal('1e-9') * 1")


def test_a_list_that_is_passed_again_and_again_is_copied_once():
    program = "first = []\ndef f(a, n):\n    first.append(id(a[-1]))\n    return len(set(first))"
    assert passes(program, "a = list(range(100_000))\nfor n in range(1000): assert f(a, n) == 1")


@pytest.mark.parametrize(
    ("tests", "program"),
    [
        ("for n in range(10**9): assert f(n) == n", "f = lambda n: n"),
        ("assert len(f()) == 10**6", "f = lambda: [1j] * 10**6"),
    ],
    ids=["many calls", "one large result"],
)
def test_time_that_goes_into_passing_values_makes_no_program_wrong(tests, program):
    verdict = verify_code(json.dumps({"asserts": tests}), program, CodeSection(cpu_s=0.5, wall_s=60.0))
    assert isinstance(verdict, VerdictUnscorable)
    assert verdict.cause == "timeout"


@pytest.mark.parametrize(
    ("tests", "program"),
    [
        ("assert f([0] * 1000) == 1", "def f(a):\n    while True: pass"),
        ("a = f()\nwhile a: assert a", "f = lambda: [0] * 1000"),
    ],
    ids=["in the program", "in the tests"],
)
def test_an_endless_loop_is_wrong_even_after_a_large_message(tests, program):
    limits = CodeSection(cpu_s=0.3, wall_s=60.0)
    assert failure(program, json.dumps({"asserts": tests}), limits) == "code: out of CPU time"


def test_the_time_of_the_bridge_is_reported_while_pytest_captures_standard_input():
    tests = "import pytest\n@pytest.mark.parametrize('n', [1000])\ndef test(n): assert f([0] * n) == n"
    assert passes("def f(a): return len(a)", tests)
