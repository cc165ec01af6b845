import json
from importlib.metadata import PathDistribution

import pytest

from gvm_stream import __main__
from gvm_stream.dependencies import installed
from gvm_stream.dependencies.own_version import own_version


def test_the_version_needs_no_extra(monkeypatch, capsys):
    monkeypatch.setattr(installed, "NEEDED", ("not_installed",))
    monkeypatch.setattr("sys.argv", ["gvm-stream", "--version"])
    assert __main__.main() == 0
    assert capsys.readouterr().out == f"gvm-stream {own_version()}\n"


@pytest.mark.parametrize(
    ("origin", "advice"),
    [
        ({"url": "file:///a.whl", "archive_info": {}}, "'gvm-stream[run] @ file:///a.whl'"),
        ({"url": "file:///a", "vcs_info": {"vcs": "git", "commit_id": "1f"}}, "'gvm-stream[run] @ git+file:///a@1f'"),
        ({"url": "file:///a", "dir_info": {"editable": True}}, "-e '.[run]' in the checkout of gvm-stream"),
        ({}, "-e '.[run]' in the checkout of gvm-stream"),
    ],
)
def test_an_extra_is_to_come_from_where_the_package_came(origin, advice, monkeypatch, tmp_path):
    (tmp_path / "direct_url.json").write_text(json.dumps(origin))
    monkeypatch.setattr(installed, "distribution", lambda _: PathDistribution(tmp_path))
    assert installed.install_advice("run") == f"pip install {advice}"
