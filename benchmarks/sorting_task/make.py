"""Makes a second task for learning comparisons: letters to sort, and a model warm-started on careless demonstrations.

    python -m benchmarks.sorting_task.make FOLDER [--seed 0] [--steps 600]
    gvm-stream run FOLDER/run.toml

Model, warm start and settings are those of the arithmetic example, examples/arithmetic.toml; only the task differs. So
a recipe that is tuned there can be checked here as it is. The same seed gives the same files on the same machine and
library versions.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
from pathlib import Path

import torch

from benchmarks.sorting_task import words
from examples.arithmetic.chains import Split
from examples.arithmetic.make import HELDOUT_PROMPTS, TRAIN_PROMPTS, report, warm_start, write_prompts
from examples.arithmetic.model import build_model, build_tokenizer

MAIN_JOB = Path(__file__).parents[2] / "examples" / "arithmetic.toml"
HEADER = """# A tiny model learns to sort letters by reinforcement, with the settings of the arithmetic example.
# Made by `python -m benchmarks.sorting_task.make`.

"""
WARM_START_STEPS = 600


def draw_prompts(split: Split, count: int, seed: int) -> list[words.Word]:
    return words.draw_unique(split, count, random.Random(f"{split} words {seed}"))


def careless_word(rng: random.Random) -> tuple[str, str]:
    word = words.draw_from("train", rng)
    return word.prompt, words.careless_demonstration(word, rng)


def configuration() -> str:
    """The arithmetic example's file with the paths of this task, which are relative to the file."""
    text = MAIN_JOB.read_text(encoding="utf-8")
    settings = text[text.index("[run]") :]
    for main_job, own in (('"arithmetic/', '"'), ('"train_more.', '"train.'), ('"runs/arithmetic"', '"runs/sorting"')):
        settings = settings.replace(main_job, own)
    return HEADER + settings


def make(folder: Path, seed: int = 0, steps: int = WARM_START_STEPS) -> Path:
    """Write model, train.jsonl, heldout.jsonl and run.toml to `folder`; the path of run.toml.

    What it says of them goes to standard error: standard output is for the result of a benchmark.
    """
    folder.mkdir(parents=True, exist_ok=True)
    train, heldout = draw_prompts("train", TRAIN_PROMPTS, seed), draw_prompts("heldout", HELDOUT_PROMPTS, seed)
    torch.set_num_threads(1)  # two threads give nothing at this size, and one makes the sums repeatable
    tokenizer, model = build_tokenizer(), build_model(seed)
    with contextlib.redirect_stdout(sys.stderr):
        write_prompts(folder / "train.jsonl", train)
        write_prompts(folder / "heldout.jsonl", heldout)
        warm_start(model, tokenizer, steps, seed, careless_word)
        report(model, tokenizer, train, heldout, seed)
    model.save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    config = folder / "run.toml"
    config.write_text(configuration(), encoding="utf-8")
    return config


def main() -> None:
    parser = argparse.ArgumentParser(description="Make the prompts, the warm-started model and the configuration.")
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=WARM_START_STEPS, help="warm-start steps of 32 examples")
    options = parser.parse_args()
    print(make(options.folder, options.seed, options.steps))


if __name__ == "__main__":
    main()
