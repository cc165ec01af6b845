"""No server can make a process read a reply of any size."""

import asyncio
import gzip
import json
import tracemalloc
from functools import cache
from itertools import repeat
from pathlib import Path

import httpx2
import numpy as np
import pytest
import trio

from gvm_stream.commands.doctor.engines import engine
from gvm_stream.config import HttpSection, ProducerSection, VerifierSection
from gvm_stream.config.judges import JudgeSection
from gvm_stream.errors import ModelError
from gvm_stream.methods.distillation import ServerTeacher
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.vllm.server_client import VllmServer
from gvm_stream.tasks.images.content import file_content
from gvm_stream.verify.parts.judge import Judge
from gvm_stream.verify.python_and_http import http_service
from gvm_stream.verify.verdict import VerifyItem
from tests.support.made_up_secret import server
from tests.support.plain import plain_settings

MIB, OFFERED = 1 << 20, 200
ITEM = VerifyItem(answer="1", response="1")
GZIP = {"Content-Encoding": "gzip"}


@cache
def packed():
    return gzip.compress(b"x" * OFFERED * MIB, 6)


REPLIES = {
    "plain": lambda _: (200, {}, repeat(b"x" * MIB, OFFERED)),
    "compressed": lambda _: (200, GZIP, [packed()]),
    "error": lambda _: (404, {}, repeat(b"x" * MIB, OFFERED)),
    "redirect": lambda asked: (
        (404, {}, []) if asked.path == "/moved" else (302, {"Location": "/moved"}, repeat(b"x" * MIB, OFFERED))
    ),
}


def judge(url):
    async def ask():
        one = Judge(JudgeSection(url=url, model="mock", rubric="Right."), 1)
        async with one._clients[0]:
            return (await one([ITEM])).verdicts[0]

    return asyncio.run(ask())


def service(url):
    return http_service(VerifierSection(kind="http", http=HttpSection(url=url)), ITEM)


def generation(url):
    async def ask():
        async with httpx2.AsyncClient() as client:
            request = Request(id=0, prompt_tokens=np.array([1], np.int32), max_tokens=4, temperature=1.0)
            async for _ in VllmServer(url, client).generate("key", request, [], "salt", 0):
                pass

    with pytest.raises(ModelError, match="has sent a reply of more than 32 MiB"):
        trio.run(ask)


def metrics(url):
    async def ask():
        async with httpx2.AsyncClient() as client:
            await VllmServer(url, client).load()

    with pytest.raises(ModelError, match="has sent a reply of more than 32 MiB"):
        trio.run(ask)


def teacher(url):
    one = ServerTeacher.__new__(ServerTeacher)
    one._url, one._top_k = url, 1
    with httpx2.Client() as client, pytest.raises(ModelError, match="has sent a reply of more than 32 MiB"):
        one._ask(client, "GET", "v1/models", None)


def doctor(url):
    return engine(plain_settings(ProducerSection, engine="vllm-server", servers=(url,)))


@pytest.mark.filterwarnings("ignore:Async generator 'httpcore2:ResourceWarning")  # httpx2 leaves it to trio to close
@pytest.mark.parametrize("reply", REPLIES)
@pytest.mark.parametrize("ask", [judge, service, generation, metrics, teacher, doctor])
def test_a_huge_reply_is_neither_read_nor_asked_for_again(ask, reply):
    packed()
    with server(REPLIES[reply]) as seen:
        tracemalloc.start()
        try:
            found = ask(seen.url)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert max(peak, seen.sent) < OFFERED * MIB / 2
    assert len(seen.paths) == len(set(seen.paths))
    assert not hasattr(found, "reward")


@pytest.mark.parametrize("ask", [judge, service])
def test_the_verdict_on_a_huge_reply_says_so(ask):
    with server(REPLIES["plain"]) as seen:
        assert "MiB, the most that is read" in ask(seen.url).reason


def test_the_redirect_of_an_image_is_followed_without_its_body():
    with server(REPLIES["redirect"]) as seen, pytest.raises(ValueError, match="404"):
        file_content(seen.url, Path(), urls=True)
    assert seen.sent < OFFERED * MIB / 2


def test_a_compressed_reply_of_the_judge_is_read():
    body = gzip.compress(json.dumps({"choices": [{"message": {"content": '{"score": 7}'}}]}).encode())
    with server(lambda _: (200, GZIP, [body[:9], body[9:]])) as seen:
        assert judge(seen.url).reward == 0.7
    assert seen.headers[0]["Accept-Encoding"] == "gzip"
