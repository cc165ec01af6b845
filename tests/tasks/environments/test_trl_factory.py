"""Rewards that read an environment are computed beside it, and what they log travels on to the verifier."""

import asyncio
from types import SimpleNamespace

from gvm_stream.config import VerifierSection
from gvm_stream.tasks.environments.agents.player import CURRENT
from gvm_stream.tasks.environments.trl_factory import EnvironmentReward, FactoryAgent
from gvm_stream.verify.reward.columns import encode_columns
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem

first_reward = EnvironmentReward("doors", 0)


class Room:
    def reset(self, **row):
        self.doors = ["north", "south"]


def doors(environments, log_metric, log_extra):
    log_extra("doors", [one.doors for one in environments])
    for value in (1, 2):
        log_metric("seen", value)
    return [1.0]


async def post(*_, **__):
    choice = {"token_ids": [2], "message": {"role": "assistant", "content": "Done."}, "finish_reason": "stop"}
    return {"choices": [choice], "prompt_token_ids": [1]}


def test_what_a_reward_logs_of_its_environment_reaches_the_verdict():
    async def play():
        CURRENT.set(SimpleNamespace(step=0, max_steps=1, epoch=0.0))
        return await FactoryAgent({None: Room}, {None: []}, [], [doors])({"prompt": "Go."}, SimpleNamespace(post=post))

    item = VerifyItem(
        answer="", response="Done.", question="Go.", columns=encode_columns(asyncio.run(play())["columns"])
    )
    found = judge(VerifierSection(kind="python", function=f"{__name__}:first_reward"), item)
    assert (found.reward, found.parts, found.explanation) == (1, {"seen": 1.5}, "doors = ['north', 'south']")
