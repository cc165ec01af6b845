"""A key goes to its own server only, and comes back in no verdict."""

import asyncio
import json

import pytest

from gvm_stream.config import HttpSection, VerifierSection
from gvm_stream.config.judges import JudgeSection
from gvm_stream.errors import ConfigError
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.parts.judge import Judge
from gvm_stream.verify.python_and_http import http_service
from gvm_stream.verify.verdict import VerifyItem
from tests.support.made_up_secret import ROTATED, SECRET, server

ITEM = VerifyItem(answer="1", response="1")
GOOD = json.dumps({"reward": 1, "choices": [{"message": {"content": '{"score": 10}'}}]}).encode()
OWN_VERIFIER = """
from gvm_stream.verify.verdict import VerdictScored, Verifier
class Own(Verifier):
    key: str
    def verify(self, item):
        return VerdictScored(len(self.key), extracted=self.key, parts={self.key: 1.0})
"""


def judge(url, variable=""):
    async def ask():
        one = Judge(JudgeSection(url=url, model="mock", rubric="Right.", api_key_env=variable, retries=0), 1)
        async with one._clients[0]:
            return (await one([ITEM])).verdicts[0]

    return asyncio.run(ask())


def service(url, variable=""):
    return http_service(VerifierSection(kind="http", http=HttpSection(url=url, api_key_env=variable, retries=0)), ITEM)


@pytest.mark.parametrize(("variable", "key"), [("", "none"), ("MY_KEY", ROTATED)])
def test_another_judge_gets_nothing_of_openais_variables(variable, key, monkeypatch):
    for name in ("API_KEY", "ADMIN_KEY", "ORG_ID", "PROJECT_ID"):
        monkeypatch.setenv(f"OPENAI_{name}", SECRET)
    monkeypatch.setenv("OPENAI_CUSTOM_HEADERS", f"X-Gateway: {SECRET}\nAuthorization: Bearer {SECRET}")
    monkeypatch.setenv("MY_KEY", ROTATED)
    with server(lambda _: (200, {}, [GOOD])) as seen:
        assert judge(seen.url, variable).reward == 1
    assert SECRET not in str(seen.headers[0])
    assert seen.headers[0]["Authorization"] == f"Bearer {key}"


@pytest.mark.parametrize(("ask", "status"), [(judge, 307), (service, 302)])
def test_a_redirect_takes_no_key_to_another_server(ask, status, monkeypatch):
    monkeypatch.setenv("MY_KEY", SECRET)
    with server(lambda _: (200, {}, [GOOD])) as other, server(lambda _: (status, {"Location": other.url}, [])) as own:
        assert ask(own.url, "MY_KEY").reward == 1
    assert [one.headers[0]["Authorization"] for one in (own, other)] == [f"Bearer {SECRET}", None]


@pytest.mark.parametrize("status", [200, 403])
@pytest.mark.parametrize("ask", [judge, service])
def test_a_key_that_the_server_echoes_is_in_no_verdict(ask, status, monkeypatch):
    monkeypatch.setenv("GRADER", "madeupword")  # only the setting says that it is a secret

    def echo(asked):
        words = {"reason": f"got {asked.headers['Authorization']}", "score": 10}
        return (
            status,
            {},
            [json.dumps(words | {"reward": 1, "choices": [{"message": {"content": json.dumps(words)}}]}).encode()],
        )

    with server(echo) as seen:
        verdict = repr(ask(seen.url, "GRADER"))
    assert "got Bearer ***" in verdict
    assert "madeupword" not in verdict


def test_a_missing_token_is_named():
    with pytest.raises(ConfigError, match=r'^verifier.http.api_key_env = "NO_SUCH_KEY": expected the API key'):
        service("http://127.0.0.1:1", "NO_SUCH_KEY")


def test_an_own_verifier_gets_its_key_and_cannot_return_it(tmp_path, monkeypatch):
    monkeypatch.setenv("MY_KEY", SECRET)
    (tmp_path / "own.py").write_text(OWN_VERIFIER)
    with BlockingVerifier(VerifierSection(kind=f"{tmp_path}/own.py:Own", options={"key": "${env:MY_KEY}"})) as pool:
        (verdict,) = pool.verify([ITEM])
    assert (verdict.reward, verdict.extracted, verdict.parts) == (len(SECRET), "***", {"***": 1.0})
