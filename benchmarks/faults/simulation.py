"""Simulates runs in virtual time, and checks the promises of docs/operating.md after every event.

    python -m benchmarks.faults.simulation --seeds 18 --batches 3000

Each seed has its own recipe, lag, speeds and faults (tests/support/simulation). `--first N --seeds 1` repeats one. The
exit status is 1 if a promise is broken, or if state or time for a batch grow in runs of 2,000 batches or more.
"""

from __future__ import annotations

import argparse
import dataclasses
import logging
import sys
from statistics import median

from tests.support.simulation.scenario import FAULTS, Scenario
from tests.support.simulation.world import simulate

LEVEL_FROM, MAX_GROWTH = 2000, 1.3


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=18)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--batches", type=int, default=3000)
    parser.add_argument("--faults", nargs="*", choices=FAULTS, help="in place of those that the seed chooses")
    options = parser.parse_args()
    logging.disable()
    kept, state = [], []
    for seed in range(options.first, options.first + options.seeds):
        scenario = Scenario.of(seed, options.batches)
        if options.faults is not None:
            scenario = dataclasses.replace(scenario, faults=tuple(options.faults))
        try:
            run = simulate(scenario)
        except AssertionError as error:
            print(f"seed {seed}: BROKEN: {error}", *error.__notes__, sep="\n    ", flush=True)
            continue
        kept.append((run.report["steps"], run.events, run.faults.total(), run.state_growth, run.time_growth))
        if "change_settings" not in scenario.faults:  # a larger lag rightly takes more room
            state.append(run.state_growth)
        print(
            "seed {}: {} batches, {} events, {} faults; state x{:.2f}, time x{:.2f}".format(seed, *kept[-1]), flush=True
        )
    print(f"{len(kept)} of {options.seeds} runs kept all promises")
    if len(kept) < options.seeds:
        return 1
    batches, events, faults, _, seconds = zip(*kept, strict=True)
    print(f"{sum(batches):,} batches, {sum(events):,} events, {sum(faults):,} faults")
    largest = max(state, default=1.0)
    print(f"last quarter over second quarter: state at most x{largest:.2f}, median time x{median(seconds):.2f}")
    return int(options.batches >= LEVEL_FROM and max(largest, median(seconds)) > MAX_GROWTH)


if __name__ == "__main__":
    sys.exit(main())
