"""The program is found however a response lays out its code."""

import io
import textwrap
import time

import pytest

from gvm_stream.verify.code import extract_program

RIGHT, WRONG = "def f(x):\n    return 2 * x\n", "def f(x):\n    return x\n"
SCRIPT = "n = int(input())\nprint(2 * n)\n"
MAIN = "def main():\n    print(2 * int(input()))\n"
STARTER = 'import math\n\ndef f(x):\n    """Double it.\n      >>> f(1)\n      2"""\n'


def blocks(*sources):
    return "".join(f"Next:\n```python\n{source.rstrip()}\n```\n" for source in sources)


def layouts(code):
    return [
        f"Sure: ```python\n{code}``` That's it.",
        f"```Python3 title='a.py'\n{code.rstrip()}```",
        f"```python {code}```",
        f"~~~py\n{code}~~~",
        f"````python\n{code}````",
        f"Here is a ```python block for you.\n{blocks(code)}",
        blocks(code).replace("\n", "\r\n"),
        "1. Write\n" + textwrap.indent(blocks(code), "   "),
        textwrap.indent(blocks(code), "> "),
        f"```bash\npip install x\n```\n```\n{code}```\nOutput:\n```\n6\n```",
        f"````markdown\n{blocks(code)}````",
        f"<code>\n{code}</code>",
        f"[BEGIN]\n{code}[DONE]",
        blocks(f"import sys\n{code}", "import sys", code.splitlines()[-1]),
        f"[PYTHON]\n{code}[/PYTHON]",
        f"Here it is:\n\n{code}\nIt doesn't need more.",
        f"Here it is:\n\n{textwrap.indent(code, '    ')}\nThat is all.",
        f"{code}```\nThe prompt has opened the block.",
        blocks(f'"""Use:\n```python\nf(1)\n```\n"""\nfence = "```"\n{code}'),
        blocks(code, "6"),
        blocks(code, ">>> f(3)\n6"),
        blocks(code, "print(f(3))"),
    ]


def function(response, starter=""):
    scope = {}
    exec(extract_program(response, {"f"}, starter), scope)
    return scope["f"]


@pytest.mark.parametrize("starter", ["", STARTER])
@pytest.mark.parametrize(
    "response",
    [
        *layouts(RIGHT),
        blocks(WRONG + "assert f(1) == 2", RIGHT),
        blocks(RIGHT, "def f(x):", "return 2 * x", "def f(x): ..."),
        blocks(RIGHT, "from mine import f\nassert f(1) == 3"),
        blocks("import math", "def g(x): return math.floor(x)\nprint(1 / 0)", "def f(x): return 2 * g(x)"),
        blocks("def f(x): return g(x)", "def g(x): return 2 * x"),
        blocks("def g(x): return x\ndef f(x): return g(x)", "def g(x): return 2 * x"),
        blocks("from math import *", "T = {}\nfor i in range(9): T[i] = 2 * i", "def f(x): return floor(T[x])"),
    ],
)
def test_a_function_is_found(response, starter):
    assert function(response, starter)(3) == 6


@pytest.mark.parametrize(
    "response",
    [
        "    y = 2 * x\n    return y",
        "if x:\n        x *= 2\n    return math.floor(x)",
        blocks("    y = 2 * x\n    return y", "print(f(3))"),
        f"return g(x)\n\ndef g(x):\n    return 2 * x\n\nprint(1 / 0)\n{WRONG}\ndef cut_off(",
    ],
)
def test_a_response_may_continue_where_the_prompt_ends(response):
    assert function(response, STARTER)(3) == 6


@pytest.mark.parametrize(
    "response",
    [
        *layouts(SCRIPT),
        blocks("print(input())", SCRIPT),
        blocks(SCRIPT, "n = int(input())", "print(2 * n)"),
        blocks("n = int(input())", "n *= 2", "print(n)", "6"),
        blocks(MAIN, "main()"),
        blocks(f"import sys\nsys.getrecursionlimit()\n{MAIN}", "if True:\n    main()"),
        blocks(RIGHT + "print(f(1))", "print(f(int(input())))"),
        blocks(SCRIPT, "import io, sys\nsys.stdin = io.StringIO('1')\nprint(input())"),
    ],
)
def test_a_script_is_found(response, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.StringIO("3\n"))
    exec(extract_program(response), {})
    assert capsys.readouterr().out == "6\n"


def test_only_the_last_of_several_attempts_counts():
    for last in (WRONG, "def f(x):\n    return (\n"):
        assert extract_program(blocks(RIGHT, last), {"f"}) == last
    assert extract_program(blocks(SCRIPT, "print(input())")) == "print(input())\n"


@pytest.mark.parametrize("piece", ["`", "```\n", " ", "\n", "(", "a ", "1+", "def f(x):\n", blocks("x = input()")])
def test_a_response_that_repeats_itself_is_read_in_linear_time(piece):
    def seconds(characters):
        start = time.thread_time()
        for names, starter in (((), ""), ({"f"}, STARTER)):
            extract_program("def " + piece * (characters // len(piece)), names, starter)
        return time.thread_time() - start

    assert seconds(60_000) < 1 + 40 * seconds(6000)  # a quadratic rule would take 100 times as long
