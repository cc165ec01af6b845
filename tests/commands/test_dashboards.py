"""`gvm-stream dashboards`: where the links of the alerts lead."""

from __future__ import annotations

import pytest
import yaml

from gvm_stream.commands.cli import main
from tests.support import ROOT

ALERTS = "prometheus/alerts.yml"


def rules(folder):
    (group,) = yaml.safe_load((folder / ALERTS).read_text())["groups"]
    return group["rules"]


@pytest.mark.parametrize(
    "url",
    ["https://example.org/manual/operating/", "http://[::1]:8000/page?name=it's&a=$1,*b%20%7B:", "https://wiki"],
)
def test_alerts_link_to_their_sections_of_the_given_page_and_change_in_nothing_else(tmp_path, url):
    assert main(["dashboards", str(tmp_path), "--runbook-url", url]) == 0
    expected = rules(ROOT / "ops")
    for rule in expected:
        rule["annotations"]["runbook_url"] = f"{url}#{rule['alert'].lower()}"
    assert rules(tmp_path) == expected


@pytest.mark.parametrize(
    "url",
    [
        "",
        "example.org/operating",
        "file:///docs/operating.md",
        "https://",
        "https:///operating",
        "http://[bad",
        "https://example.org/operating#runbook",
        "https://example.org/our docs",
        "https://example.org/100%",
        "https://example.org/{{$value}}",
        'https://example.org/"',
        "https://example.org/\\n",
        "https://example.org/\n",
    ],
)
def test_what_is_no_address_of_a_page_is_refused_before_anything_is_written(tmp_path, capsys, url):
    assert main(["dashboards", str(tmp_path), f"--runbook-url={url}"]) != 0
    assert f"--runbook-url = {url!r} is no address of a page" in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


def test_an_address_with_a_password_is_refused_and_not_repeated(tmp_path, capsys):
    assert main(["dashboards", str(tmp_path), "--runbook-url=https://user:secret@example.org/operating"]) != 0
    assert "secret" not in capsys.readouterr().err
    assert not any(tmp_path.iterdir())
