"""What counts as a secret, and how it is left out of texts."""

import base64
import io
from urllib.parse import quote

import pytest

from gvm_stream.common.credentials import hidden, hide_in_output, is_secret
from gvm_stream.errors import ModelError
from gvm_stream.tasks.environments.tools.results import error_text, result_text
from tests.support.made_up_secret import SECRET


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("MY_API_KEY", "sk-short"),
        ("PGPASSWORD", "hunter2-again"),
        ("AWS_SECRET_ACCESS_KEY", "/made/up+Key"),
        ("GRADER", SECRET),
        ("GRADER", "made7Up3Key9"),
        ("GRADER", "mAdeUPkEyOfLetTErs"),
        ("HEADER", f"Bearer {SECRET}"),
        ("DATABASE_URL", "postgres://me:pw@host/db"),
        ("HTTPS_PROXY", "http://me:pw@host:3128"),
    ],
)
def test_a_secret_is_known_by_its_name_or_its_look(name, value):
    assert is_secret(name, value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("USE_AUTH", "true"),
        ("TRAINER", "AsyncPolicyTrainer"),
        ("TOKEN_LIMIT", "100000000"),
        ("SORT_KEY", "difficulty"),
        ("EOS_TOKEN", "<|endoftext|>"),
        ("TOKEN_FILE", "/run/secrets/token"),
        ("DATA", "/data/0123456789abcdef"),
        ("MODEL", "Qwen/Qwen2.5-0.5B-Instruct"),
        ("WANDB_RUN_ID", "a1b2c3d4e5f6a7b8"),
        ("MODEL", "Qwen/Qwen3Guard8BInstruct"),
        ("STOP_TOKEN", "###END###"),
        ("ANSWER_KEY", "final_answer_2"),
        ("PASS_AT_K", "1,2,4,8,16"),
        ("GITHUB_SHA", "0123456789abcdef01234567"),
        ("SERVICE", "https://0123456789abcdef.example.org/score?task=math"),
    ],
)
def test_an_ordinary_value_is_no_secret(name, value):
    assert not is_secret(name, value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("at http://me:p@ss@host/a: refused", "at http://***@host/a: refused"),
        ("https://token@host", "https://***@host"),
        (
            "with url: /score?task=math&access_token=abc (refused)",
            "with url: /score?task=math&access_token=*** (refused)",
        ),
        (f'"http://host/?t={SECRET}"', '"http://host/?t=***"'),
        ("http://host/?code=made7Up3Key9", "http://host/?code=***"),
        ("s3://bucket/a?X-Amz-Signature=abc.", "s3://bucket/a?X-Amz-Signature=***."),
        ("if a&key==b: pass #sig=0", "if a&key==b: pass #sig=0"),
        ("http://host/a?id=a1b2c3d4e5f6a7b8&sort_key=age", "http://host/a?id=a1b2c3d4e5f6a7b8&sort_key=age"),
        ("ssh://git@host/a, http://host/a@b?page=2", "ssh://git@host/a, http://host/a@b?page=2"),
    ],
)
def test_urls_lose_their_passwords_and_tokens_only(text, expected):
    assert hidden(text) == expected


def test_a_password_that_is_a_word_is_hidden_only_in_its_url(monkeypatch):
    monkeypatch.setenv("DATABASE_URL", url := "postgres://postgres:postgres@host/db")
    assert hidden(f"postgres is at {url}") == "postgres is at ***"


def test_a_password_is_hidden_as_a_url_of_a_database_spells_it(monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", password := 'madeup@ss/w"1 x')
    assert hidden(quote(password, safe="")) == "***"


@pytest.mark.parametrize(
    "value",
    [
        "other-key-1,KEY",
        "me:KEY",
        '{"client_email_1": "me", "password": "KEY"}',
        "Server=db;Password=KEY;client_email_1=me",
        "Bearer KEY",
        "https://me:KEY@host/a,https://host/b",
    ],
)
def test_a_part_of_a_variable_is_hidden_but_not_the_names_of_its_fields(monkeypatch, value):
    monkeypatch.setenv("MY_CREDENTIALS", value.replace("KEY", "hunter2-again"))
    assert hidden("client_email_1 has hunter2-again") == "client_email_1 has ***"


def test_a_key_is_hidden_without_its_prefix(monkeypatch):
    monkeypatch.setenv("MY_KEY", SECRET)
    assert hidden(SECRET.removeprefix("made-up-")) == "***"


def test_a_tool_tells_the_model_no_secret_and_all_else(monkeypatch):
    monkeypatch.setenv("MY_KEY", SECRET)
    assert result_text("search", f"{SECRET} found http://host/a?key=sol") == "*** found http://host/a?key=sol"
    assert error_text(OSError(f"{SECRET} is wrong")) == "{'error': '*** is wrong'}"


def test_errors_and_output_have_no_spelling_of_a_secret(monkeypatch):
    monkeypatch.setenv("MY_KEY", key := f"{SECRET}/+{SECRET}")
    basic = [base64.b64encode(f"{user}:{key}".encode()).decode() for user in ("a", "ab", "abc")]
    hide_in_output(stream := io.StringIO())
    for spelling in (key, quote(key, safe=""), *basic):
        print("got", spelling, file=stream)
        assert len(str(ModelError(f"got {spelling}"))) < 20
    assert max(map(len, stream.getvalue().splitlines())) < 20
