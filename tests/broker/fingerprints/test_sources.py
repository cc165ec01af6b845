"""Which edits of a reward's files make it another reward."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from gvm_stream.broker.fingerprints.run import fingerprints_of
from gvm_stream.config import VerifierSection
from tests.support.scripted_peers import config


@pytest.mark.parametrize(
    ("function", "imports"),
    [
        ("own/reward.py:score", "import limits"),
        ("own.reward:score", "from . import limits"),
        ("own.reward:score", "from own.limits import LIMIT"),
    ],
)
def test_code_and_imported_modules_count_but_comments_do_not(tmp_path, monkeypatch, function, imports):
    monkeypatch.chdir(tmp_path)
    settings = replace(config(), verifier=VerifierSection(kind="python", function=function))
    assert fingerprints_of(settings, tmp_path).reward_code == ""
    (tmp_path / "own").mkdir()

    def checksum(body, limit):
        (tmp_path / "own" / "reward.py").write_text(f"{imports}\ndef score(response): return {body}\n")
        (tmp_path / "own" / "limits.py").write_text(f"from . import reward\nLIMIT = {limit}\n")
        return fingerprints_of(settings, tmp_path).reward_code

    assert checksum("1", 1) == checksum("( 1 )  # always", 1)
    assert len({checksum("1", 1), checksum("0", 1), checksum("1", 2)}) == 3
