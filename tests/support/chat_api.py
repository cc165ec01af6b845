"""A chat API on loopback, for delays and faults."""

import asyncio
import json
from contextlib import asynccontextmanager, contextmanager
from time import monotonic
from types import SimpleNamespace

from aiohttp import web
from anyio.from_thread import start_blocking_portal


def completion(text, finish="stop", **message):
    choice = {"index": 0, "message": {"role": "assistant", "content": text, **message}, "finish_reason": finish}
    return web.json_response({"choices": [choice], "usage": {"total_tokens": 100}})


@contextmanager
def chat_api(*faults, delay=0.0, instead=None):
    """The first requests get `faults`: responses, or seconds of silence. Then a score is the length, modulo 11.
    `instead` gets the data of each request, and may return another response."""
    faults, seen = list(faults), SimpleNamespace(requests=[], data=[], times=[], keys=[])

    async def answer(request):
        body = await request.json()
        if request.path == "/reward":
            return await asyncio.sleep(delay, web.json_response({"reward": 1}))
        seen.requests.append(body)
        seen.data.append(data := json.loads(body["messages"][-1]["content"].rpartition("\n\n")[2]))
        seen.times.append(monotonic())
        seen.keys.append(request.headers["Authorization"])
        if instead and (response := await instead(data)) is not None:
            return response
        if isinstance(fault := faults.pop(0) if faults else delay, web.Response):
            return fault
        await asyncio.sleep(fault)
        scores = [len(text) % 11 for text in data.get("responses") or [data["response"]]]
        return completion(
            json.dumps({"reason": "by length", **({"scores": scores} if scores[1:] else {"score": scores[0]})})
        )

    @asynccontextmanager
    async def serving():
        runner = web.ServerRunner(web.Server(answer, handler_cancellation=True, access_log=None), shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, backlog=1024).start()
        try:
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(serving()) as seen.url:
        yield seen
