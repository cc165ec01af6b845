"""Generates scripts with `environment_factory`, and the turns that stand for the model's."""

from __future__ import annotations

import json
import random
from itertools import compress

from tests.support.trl_comparison.objects import VOCABULARY
from tests.support.trl_comparison.observed import Group
from tests.support.trl_comparison.scripts import CHATS, Script

CLASSES = '''\
import sqlite3

def double(n: int) -> int:
    """Double.

    Args:
        n: A number.
    """
    return 2 * n

class Counter:
    def __init__(self):
        self.database = sqlite3.connect(":memory:")

    def reset(self, **row):
        self.row, self.total = row, row.get("start", 0)
        return {observation}

    def __repr__(self):
        return repr((self.row, self.total))

    @property
    def half(self):
        return self.total / 2

    def add(self, n: int) -> int:
        """Add.

        Args:
            n: A number.
        """
        if n == 0:
            raise ValueError("no")
        (self.total,) = self.database.execute("SELECT ? + ?", (self.total, n)).fetchone()
        return {result}

    {reward}

class Other(Counter):
    async def wait(self):
        """Wait."""
        return "done"
'''
OBSERVATIONS = {"observation": 'f" From {self.total}."', "no observation": "None"}
TOOL_RESULTS = {"number": "self.total", "dict": '{"total": self.total}', "nothing": "None"}
OWN_REWARDS = {
    "get_reward": "def get_reward(self): return self.half",
    "async get_reward": "async def get_reward(self): return self.total % 3",
}
FACTORIES = {"class": "Counter", "lambda": "lambda: Other()", "several": '{"a": Counter, "b": Other}'}
READERS = {
    "names environments": "def state(environments, **kwargs):\n"
    "    states = [*map(repr, environments)]\n"
    '    return [one.half + r for one, r in zip(environments, scores("state", dict(locals())))]',
    "environments in a helper": 'def halves(given):\n    return [one.half for one in given["environments"]]\n'
    "async def state(completions, **kwargs):\n    return halves(kwargs)",
}
RESPONSE_TEMPLATE = {
    "defaults": {"role": "assistant"},
    "start_anchor": "<turn>a:",
    "fields": {
        "tool_calls": {
            **{"open": "<tool_call>", "close": "</tool_call>", "repeats": True, "content": "json"},
            "transform": {"type": "function", "function": "{content}"},
        },
        "content": {"close": "</s>", "content": "text"},
    },
}
CALLS = [*(("add", {"n": n}) for n in range(5)), ("double", {"n": 4}), ("reset", {}), ("wait", {})]
MARK = "#"
"""Every turn begins with it, and with the number of its completion."""


def cut_after_call(group: Group) -> bool:
    """Return whether a completion is truncated in a turn that has the whole JSON of a call."""
    characters = [*VOCABULARY]
    texts = ("".join(characters[token] for token in one) for one in compress(group.completions, group.truncated))
    return any("}}" in text.rpartition(MARK)[2] for text in texts)


class EnvironmentScript(Script):
    def sampled(self, number: int, turn: int = 0) -> list[int]:
        draw = random.Random(f"{self.seed} {number} {turn}")
        chosen = sorted(draw.choices(CALLS, k=draw.choice([0, 1, 1, 2]) * (turn < 3)), key=CALLS.index)
        calls = [json.dumps({"name": name, "arguments": arguments}) for name, arguments in chosen]
        if self.has("malformed call") and draw.random() < 0.3:
            calls = ["{no"]
        text = f"{MARK}{number:02}" + "".join(f"<tool_call>{call}</tool_call>" for call in calls)
        return [VOCABULARY[token] for token in (*text, "</s>")]

    def continued(self, context: list[int]) -> list[int]:
        """Return the next turn of a completion that has begun."""
        at, characters = context.index(VOCABULARY[MARK]), [*VOCABULARY]
        number = int("".join(characters[token] for token in context[at + 1 : at + 3]))
        return self.sampled(number, context.count(VOCABULARY[MARK]))

    def _rows(self) -> list[str]:
        self.traits.add("environment")
        self._pick(["malformed call"], 0.3)
        self.fields["max_completion_length"] = self._random.randrange(60, 160) if self._pick(["tight"], 0.3) else 800
        if self._pick(["max_tool_calling_iterations"], 0.3):
            self.fields["max_tool_calling_iterations"] = self._random.choice([1, 2])
        parts = {
            "observation": OBSERVATIONS[self._pick(OBSERVATIONS)],
            "result": TOOL_RESULTS[self._pick(TOOL_RESULTS)],
        }
        self._lines.append(CLASSES.format(**parts, reward=OWN_REWARDS.get(self._pick(OWN_REWARDS, 0.6), "")))
        self._lines.append(f'call["environment_factory"] = {FACTORIES[self._pick(FACTORIES)]}')
        self._add({"tools": 'call["tools"] = [double]'}, 0.3)
        prompt = CHATS.get(self._pick(["chat", "system", "turns", "names", "empty message", "no prompt"]))
        cells = f'"prompt": {prompt}, ' * bool(prompt) + '"environment": "ab"[n % 2], "start": n'
        self._lines += [
            f'def rows(numbers, q="Count."):\n    return Dataset.from_list([{{{cells}}} for n in numbers])',
            "call.update(train_dataset=rows(range(9)), eval_dataset=rows([50, 53]))",
        ]
        if self._pick(["evaluation"], 0.3):
            self.fields |= {"eval_strategy": "steps", "eval_steps": 4}
        return ["start"]

    def _rewards(self, columns: list[str]) -> None:
        if self.has(*OWN_REWARDS) and self._pick(["no reward_funcs"], 0.3):
            return
        super()._rewards(columns)
        if self._add(READERS, 0.6):
            self._lines.append('call["reward_funcs"].append(state)')
            self.fields.get("reward_weights", []).append(3.0)

    def _model(self) -> None:
        self._lines += [
            'call["model"] = path = MODELS + "/with_tools"',
            'call["processing_class"] = tokenizer = AutoTokenizer.from_pretrained(path)',
            f"tokenizer.response_template = {RESPONSE_TEMPLATE}",
        ]
