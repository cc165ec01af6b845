"""Chain arithmetic in which most of a response's entropy has no bearing on its reward, as in long reasoning.

Every step of the calculation begins with a random word, as in `aHcPeL 7+5=12`.
"""

from __future__ import annotations

import random
import string

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from benchmarks.common.sources import Row
from examples.arithmetic import chains, make

LETTERS = [string.ascii_letters[place::13] for place in range(6)]
"""The four letters that may stand at each place of a word."""
WARM_UP_STEPS = 500
POOL, SOLVED, HOPELESS = 1500, 0.35, 0.25
"""Number of prompts in the pool with dead ones, and the shares of these."""


def demonstration(rng: random.Random) -> tuple[str, str]:
    """Return a training prompt, and a careless response with its words."""
    chain = chains.draw_from("train", rng)
    *steps, answer = chains.careless_demonstration(chain, rng).split("\n")
    return chain.prompt, "".join(f"{''.join(map(rng.choice, LETTERS))} {step}\n" for step in steps) + answer


def warm_up(source: str, rows: list[Row]) -> tuple[torch.nn.Module, PreTrainedTokenizerFast]:
    """Return the arithmetic model after it has learned to write the words. It draws its own rows."""
    model, tokenizer = AutoModelForCausalLM.from_pretrained(source), AutoTokenizer.from_pretrained(source)
    make.warm_start(model, tokenizer, WARM_UP_STEPS, 0, demonstration)
    return model, tokenizer


def warm_up_in_bfloat16(source: str, rows: list[Row]) -> tuple[torch.nn.Module, PreTrainedTokenizerFast]:
    """Return the model of `warm_up` in bfloat16, as models are published. Only from such a start does rounding to the
    nearest number take every small change back."""
    model, tokenizer = warm_up(source, rows)
    return model.bfloat16(), tokenizer


def with_dead_prompts(rows: list[Row]) -> list[Row]:
    """Return a pool in which some prompts have no hard step, and others a gold answer that no response gives."""
    solved, hopeless = round(SOLVED * POOL), round(HOPELESS * POOL)
    easy, hard = ([row for row in rows if bool(row["hard_steps"]) == wanted] for wanted in (False, True))
    pool = easy[:solved] + [row | {"answer": "none"} for row in hard[:hopeless]] + hard[hopeless : POOL - solved]
    return random.Random(0).sample(pool, POOL)
