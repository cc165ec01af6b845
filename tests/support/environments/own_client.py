"""A harness of `verifiers` that uses OpenAI's client, and catches none of its errors."""

from openai import AsyncOpenAI
from verifiers.v1.runtimes import ProgramResult

from gvm_stream.tasks.environments.chat_harness import Chat

SUB_AGENT = {"X-ACP-Model-Request-ID": "request-1", "X-ACP-Agent-Session-ID": "helper"}


class OwnClient(Chat):
    async def launch(self, ctx, trace, runtime, endpoint, secret, mcp_urls, data):
        asked = {"model": ctx.model, "messages": [{"role": "user", "content": "12+34="}], "seed": 1}
        async with AsyncOpenAI(base_url=endpoint, api_key=secret) as client:
            assert (await client.chat.completions.create(**asked, max_tokens=2)).usage.completion_tokens == 2
            stopped = (await client.chat.completions.create(**asked, stop="##", extra_headers=SUB_AGENT)).choices[0]
            assert (stopped.finish_reason, "#" in stopped.message.content) == ("stop", False)
        return ProgramResult(exit_code=0, stdout="", stderr="")


__all__ = ["OwnClient"]
