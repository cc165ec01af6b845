"""`gvm-stream simulate --records`, on records that are made here."""

import gzip
import json

import numpy as np
import pytest

from gvm_stream.commands import cli

FEW = ["--seeds=2", "--per-prompt=8"]


def records() -> str:
    """Three tasks, of which one has all the signal, visited four times."""
    rng, lines = np.random.default_rng(0), []
    for i in range(120):
        visits = [{"model": "a", "t": t, "n": 32, "k": int(rng.binomial(32, i % 3 / 2))} for t in range(4)]
        visits.append({"model": "[b]", "n": 2, "k": 1, "length": [10.5 + 90 * (i % 2)] * 2})
        lines.append(json.dumps({"id": i, "meta": {"task": i % 3}, "prompt_chars": None, "visits": visits}) + "\n")
    return "".join(lines)


@pytest.fixture
def simulate(tmp_path, capsys):
    def run(content: bytes, *arguments: str, status: int = 0) -> str:
        (tmp_path / "records").write_bytes(content)
        assert cli.main(["simulate", "--records", str(tmp_path / "records"), *FEW, *arguments]) == status
        return "".join(capsys.readouterr())

    return run


def test_policies_are_compared_with_uniform_and_the_oracle(simulate) -> None:
    *rows, carried = map(json.loads, simulate(records().encode(), "--json", "--batch=1").splitlines())
    gain = {row["policy"]: row["signal_over_uniform"]["8"] for row in rows}
    assert (gain["uniform"], gain["oracle"]) == pytest.approx((1, 3 / 1.01), abs=0.01)
    assert 1 < gain["neyman"] < gain["vade"] < gain["elimination"] < gain["oracle"]
    last = carried["r_squared"][-1]
    assert last["steps"] == 360
    assert last["counts"] < last["learned"]
    assert last["learned"] > 0.95


def test_another_model_with_lengths_is_shown_as_a_table(simulate) -> None:
    text = simulate(records().encode(), "--model=[b]")
    assert text.startswith("[b] 120 prompts, pass rate 0.50")
    (oracle,) = (line.split()[1] for line in text.splitlines() if "oracle" in line)
    assert float(oracle) == pytest.approx(55.5 / 10.5, rel=0.05)


def test_the_adaptive_rule_is_replayed_in_its_planned_design(simulate) -> None:
    lines = simulate(records().encode(), "--json", "--policies=adaptive/planned").splitlines()
    assert json.loads(lines[1])["signal_over_uniform"]["8"] > 1.1


def test_files_as_people_save_them_give_the_same(simulate) -> None:
    text = records()
    forms = text.encode(), gzip.compress(text.encode("utf-8-sig")), text.replace("\n", "\r\n\r\n").encode("utf-16")
    assert len({simulate(content, "--policies=neyman") for content in forms}) == 1


@pytest.mark.parametrize(
    ("content", "arguments", "message"),
    [
        (b"", [], "is empty"),
        (b'\n{"visits": [{"n": 2, "k": 3}]}', [], "line 2: k = 3 right ones of n = 2"),
        (b'{"prompt": "1+1"}', [], "missing required field `visits`"),
        (gzip.compress(records().encode(), mtime=0)[:300], [], "cannot be read"),
        (None, ["--model=c"], "expected one of 'a', '[b]'"),
        (None, ["--drift=0.1"], "--drift is for the made-up world"),
        (None, ["--policies=dapo"], "planned designs only"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_what_cannot_be_replayed_gets_one_sentence(simulate, content, arguments, message) -> None:
    (line,) = simulate(records().encode() if content is None else content, *arguments, status=2).splitlines()
    assert message in line
