"""Tasks that SmolLM2-135M-Instruct can learn on two cores: their instructions, examples and rewards."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import sources

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TRAINING_PROMPTS = 4000
"""More than any run here gets through."""


class Task(NamedTuple):
    read: Callable[[Path], sources.Splits]
    instruction: str
    examples: dict[str, str]
    max_tokens: int
    reward: Callable[[str, str], float]

    def rows(self, folder: Path) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return training and held-out rows. A prompt is a conversation that begins with instruction and examples."""
        before = [{"role": "system", "content": self.instruction}]
        for question, answer in self.examples.items():
            before += [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        train, heldout = (
            [row | {"prompt": [*before, {"role": "user", "content": row["prompt"]}]} for row in split]
            for split in self.read(folder)
        )
        return train[:TRAINING_PROMPTS], heldout


def same_words(response: str, answer: str) -> float:
    return float(response.strip().strip('."').lower() == answer.lower())


def call_score(response: str, answer: str) -> float:
    """Return a half for the right name, plus half the F1 score of the arguments."""
    try:
        calls = json.loads(response), json.loads(answer)
        given, wanted = ({(key, str(value).lower()) for key, value in one["arguments"].items()} for one in calls)
        return (calls[0]["name"] == calls[1]["name"]) / 2 + len(given & wanted) / (len(given) + len(wanted))
    except (ValueError, TypeError, KeyError, AttributeError):
        return 0.0


def _call(name: str, **arguments: str) -> str:
    return json.dumps({"name": name, "arguments": arguments})


TASKS = {
    "slots": Task(
        sources.slots,
        "Answer with words copied from the request, and nothing else.",
        {
            'Request: "Find a taxi to Oslo at noon"\nWhat is the city?': "Oslo",
            'Request: "Order two green teas for Ann"\nWhat is the drink?': "green teas",
        },
        12,
        same_words,
    ),
    "calls": Task(
        sources.calls,
        "Turn the request into a function call in JSON.",
        {
            "Add Ida Berg to my study playlist": _call(
                "AddToPlaylist", artist="Ida Berg", playlist_owner="my", playlist="study"
            ),
            "Reserve a diner for six in Lima": _call(
                "BookRestaurant", restaurant_type="diner", party_size_number="six", city="Lima"
            ),
            "Is there snow in Chile today?": _call(
                "GetWeather", condition_description="snow", country="Chile", timeRange="today"
            ),
            "Play an album by Tom Reed on Spotify": _call(
                "PlayMusic", music_item="album", artist="Tom Reed", service="Spotify"
            ),
            "Give Cold Lake 2 of 6 points": _call(
                "RateBook", object_name="Cold Lake", rating_value="2", best_rating="6", rating_unit="points"
            ),
            "Look for the novel Salt Road": _call("SearchCreativeWork", object_type="novel", object_name="Salt Road"),
            "Is Long Night showing at Park Theatre?": _call(
                "SearchScreeningEvent", movie_name="Long Night", location_name="Park Theatre"
            ),
        },
        56,
        call_score,
    ),
}
