"""Compares `train` with the installed `GRPOTrainer` on generated scripts, and fails on a difference that is not said.

python -m benchmarks.quality.against_trl --cases 1000
python -m benchmarks.quality.against_trl --first 17 --cases 1 --show
python -m benchmarks.quality.against_trl --environments --cases 100
"""

from __future__ import annotations

import argparse
import gc
import logging
import os
import sys
import tempfile
from collections import Counter
from pathlib import Path

from gvm_stream.dependencies.unmatched import hide_unmatched


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--cases", type=int, default=100)
    parser.add_argument("--show", action="store_true", help="print the scripts")
    parser.add_argument("--environments", action="store_true", help="generate scripts with environment_factory")
    options = parser.parse_args()
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    hide_unmatched()
    from transformers.utils.logging import disable_progress_bar

    from tests.support.trl_comparison.compare import compare
    from tests.support.trl_comparison.environments import EnvironmentScript
    from tests.support.trl_comparison.objects import save_models
    from tests.support.trl_comparison.scripts import Script

    disable_progress_bar()
    logging.disable(logging.WARNING)
    cases, equal, said = Counter[str](), Counter[str](), Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        save_models(Path(folder))
        kind = EnvironmentScript if options.environments else Script
        for script in map(kind, range(options.first, options.first + options.cases)):
            gc.freeze()  # TRL's trainer asks for collections
            if options.show:
                print(script.source)
            try:
                found = compare(script, Path(folder))
            except Exception:  # of either trainer; the other cases still count
                logging.exception("seed %d has crashed: %s", script.seed, sorted(script.traits))
                cases["crashed"] += 1
                continue
            cases["refused" if found.refused else "silent" if found.silent else "said" if found.said else "equal"] += 1
            equal.update(found.equal)
            said.update({*found.said.values()})
            if found.refused or found.silent:
                print(f"seed {script.seed}: {found.refused or found.silent}\n  {sorted(script.traits)}", flush=True)
    for title, counts in (("Cases", cases), ("Equal quantities", equal), ("Differences that were said", said)):
        print(f"{title}: {', '.join(f'{name} {count}' for name, count in counts.most_common())}")
    return bool(cases["silent"] or cases["crashed"])


if __name__ == "__main__":
    sys.exit(main())
