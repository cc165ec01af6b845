"""The verifier `math` judges the examples of docs/rewards.md as the page says."""

from __future__ import annotations

import re

from gvm_stream.config import VerifierSection
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.verdict import VerifyItem
from tests.support import ROOT


def test_the_table_of_right_and_wrong_answers_holds() -> None:
    text = (ROOT / "docs" / "rewards.md").read_text().partition("## How answers are compared")[2]
    said = {
        (gold, answer): reward
        for gold, right, wrong in re.findall(r"^\| `(.*?)` \| (.*) \| (.*) \|$", text, re.MULTILINE)
        for reward, cell in ((1, right), (0, wrong))
        for answer in re.findall("`(.*?)`", cell)
    }
    assert said
    items = [VerifyItem(answer=gold, response=rf"\boxed{{{answer}}}") for gold, answer in said]
    with BlockingVerifier(VerifierSection(kind="math")) as verifier:
        assert {pair: verdict.reward for pair, verdict in zip(said, verifier.verify(items), strict=True)} == said
