"""The ratios of the race, from the lines of its runs.

python -m benchmarks.gpu.race.table LINES.jsonl
"""

from __future__ import annotations

import json
import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.gpu.race.trial import ROLLOUTS

Line = dict[str, Any]
OURS = ("train", "command")


def timing(lines: Sequence[Line]) -> Iterator[str]:
    """Yield a table with a row for each of our runs on `coin`. TRL counts with its fastest settings."""
    yield "| Model | Arm | Seconds per 256 | Over TRL's | Over the floor | Seconds to the first batch | Over TRL's |"
    yield "| --- | --- | --- | --- | --- | --- | --- |"
    on_coin = [line for line in lines if line["task"] == "coin"]
    for ours in (line for line in on_coin if line["arm"] in OURS):
        same = [line for line in on_coin if line["model"] == ours["model"]]
        trl = min((line for line in same if line["arm"] == "trl"), key=lambda line: line["s_per_256"], default={})
        seconds, first = ours["s_per_256"], ours["first_batch_s"]
        against = seconds / trl.get("s_per_256", math.nan), seconds / _floor(ours, same)
        cells = seconds, *against, first, first / trl.get("first_batch_s", math.nan)
        arm = " ".join([ours["arm"], *(f"{key}={json.dumps(value)}" for key, value in ours["keys"].items())])
        yield f"| {ours['model']} | {arm} | {' | '.join('' if math.isnan(one) else f'{one:.3g}' for one in cells)} |"


def _floor(ours: Line, lines: Sequence[Line]) -> float:
    """Return the seconds of a full engine for 256 rollouts, plus those of one bare step on the tokens that we train."""
    by_arm = {line["arm"]: line for line in lines}
    if not by_arm.keys() >= {"engine", "learner"}:
        return math.nan
    engine, learner = by_arm["engine"], by_arm["learner"]
    tokens = ours["learner"]["computed_tokens"] * ROLLOUTS * ours["batches"] / ours["rollouts"]
    return float(engine["queue_256"] + tokens / learner["tokens_per_s"] + learner["update_s"])


def learning(lines: Sequence[Line]) -> Iterator[str]:
    """Yield the time in which our mean accuracy on `problems` reaches the mean of TRL with its best settings."""
    by_keys = defaultdict(list)
    for line in (line for line in lines if (line["task"], line["arm"]) == ("problems", "trl")):
        by_keys[json.dumps(line["keys"])].append(line["greedy"][-1])
    ours = [line["greedy"] for line in lines if line["task"] == "problems" and line["arm"] in OURS]
    if not (by_keys and ours):
        return
    keys, ends = max(by_keys.items(), key=lambda item: (len(item[1]), _mean(item[1], "accuracy")))
    target, seconds = _mean(ends, "accuracy"), _mean(ends, "seconds")
    yield f"TRL with {keys} ends at {target:.3f} after {seconds:.0f} s ({len(ends)} seeds)."
    curve = [(_mean(points, "seconds"), _mean(points, "accuracy")) for points in zip(*ours, strict=False)]
    if (reached := next((at for at, accuracy in curve if accuracy >= target), None)) is None:
        yield f"We do not reach that, and end at {curve[-1][1]:.3f} after {curve[-1][0]:.0f} s ({len(ours)} seeds)."
    else:
        yield f"We reach that after {reached:.0f} s, in {reached / seconds:.2f} of its time ({len(ours)} seeds)."


def _mean(points: Sequence[Line], name: str) -> float:
    return fmean(point[name] for point in points)


if __name__ == "__main__":
    found = [json.loads(text) for text in Path(sys.argv[1]).read_text().splitlines() if text.startswith('{"arm"')]
    print(*timing(found), "", *learning(found), sep="\n")
