"""Stop strings for plain prompts. `engines/test_contract.py` tries them with every engine."""

from types import SimpleNamespace

import pytest

from gvm_stream.api.arguments import Findings
from gvm_stream.api.trl_config import stop_keys
from gvm_stream.config.file import parse_config
from gvm_stream.errors import ConfigError
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.requests import completion_of
from gvm_stream.producers.engines.stopping import StoppingEngine
from gvm_stream.producers.stop_strings import StopStrings, until_stop

BYTES = StopStrings(SimpleNamespace(decode=lambda ids, **_: bytes(ids).decode(errors="replace").removeprefix(" ")))


@pytest.mark.parametrize("stop", ["\n\n", "。", " Q:", ": ", "é\n"])
def test_a_string_is_found_at_its_last_byte(stop):
    text = "café\n\n好。 Q: more".encode()
    end = text.index(stop.encode()) + len(stop.encode())
    assert next(n for n in range(1, len(text)) if BYTES.completed([*text[:n]], 1, [stop])) == end
    assert BYTES.end([*text], [stop]) == end


@pytest.mark.parametrize(("include", "text"), [(False, "4"), (True, "4</a>")])
def test_the_text_ends_at_the_first_string(include, text):
    assert until_stop("4</a>.\n", ["\n", "</a>", "?"], include=include) == text


@pytest.mark.parametrize(
    ("text", "ended", "expected"),
    [
        (b"4.56", "length", ("stop", 2, 2)),
        (b"456.", "length", ("stop", 4, 0)),
        (b"4567", "length", ("length", 4, 0)),
        (b"4567", "abort", ("abort", 4, 0)),
        (b"4.56", "error", ("error", 4, 0)),
    ],
)
def test_the_response_of_an_engine_that_shows_no_tokens_is_cut_at_its_end(text, ended, expected):
    request = Request(id=1, prompt_tokens=[1], max_tokens=4, temperature=1, stop=(".",))
    whole = completion_of(request, [*text], [-1] * 4, ((0, 0, 3), (1, 3, 4)), ended, "")
    engine = StoppingEngine(BYTES, SimpleNamespace(submit=lambda _: None, step=lambda: [whole]))
    engine.submit(request)
    (done,) = engine.step()
    assert (done.finish, len(done.tokens), done.extra_tokens) == expected
    assert done.spans[-1][2] == len(done.logprobs) == len(done.tokens)


@pytest.mark.parametrize(
    ("kwargs", "include"),
    [({"stop_strings": "ab"}, True), ({"stop": ["ab"], "include_stop_str_in_output": False}, False)],
)
def test_generation_kwargs_have_the_names_of_transformers_or_vllm(kwargs, include):
    assert stop_keys(kwargs, Findings()) == {"sampling.stop": ["ab"], "sampling.include_stop": include}


@pytest.mark.parametrize(
    ("stop", "environment", "said"), [([""], {}, "length >= 1"), ("a", {"agent": "a:b"}, "is for plain prompts")]
)
def test_strings_that_cannot_work_are_refused(stop, environment, said):
    raw = {"model": {"path": "-"}, "data": {"train": "-"}, "sampling": {"stop": stop}, "environment": environment}
    with pytest.raises(ConfigError, match=f"sampling.stop.*{said}"):
        parse_config(raw, "run.toml")
