"""Supervised training: the warm-up before RL."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable, Sequence
from itertools import chain, count, islice

import torch
from tokenizers import Tokenizer
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast, get_linear_schedule_with_warmup

from benchmarks.common.sources import Row, as_chat

ROWS_PER_STEP, VOCABULARY_ROWS, WARM_UP_RATE = 16, 1500, 5e-4


def cut_and_warmed_up(name: str, rows: Sequence[Row], steps: int) -> tuple[torch.nn.Module, PreTrainedTokenizerFast]:
    """Return a pretrained model with the vocabulary of the rows, after some steps on their solutions."""
    texts = [row[key] for row in rows[:VOCABULARY_ROWS] for key in ("prompt", "solution")]
    parts = with_small_vocabulary(name, texts)
    fine_tune(*parts, rows, steps, WARM_UP_RATE)
    return parts


def with_small_vocabulary(name: str, texts: Iterable[str]) -> tuple[torch.nn.Module, PreTrainedTokenizerFast]:
    """Return a pretrained model and its tokenizer with only the bytes, and those tokens of `texts` that have two
    letters. The whole vocabulary would take most of a small model's time."""
    whole, model = AutoTokenizer.from_pretrained(name), AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    spec = json.loads(whole.backend_tokenizer.to_str())
    ids, merges = spec["model"]["vocab"], spec["model"]["merges"]
    kept = {token for text in texts for token in whole.tokenize(text) if sum(map(str.isalpha, token)) > 1}
    kept |= {whole.eos_token, *(token for token in ids if len(token) == 1)}
    for pair in reversed(merges):
        kept.update(pair if "".join(pair) in kept else ())
    tokens = sorted(kept, key=ids.get)
    spec["model"]["vocab"] = {token: index for index, token in enumerate(tokens)}
    spec["model"]["merges"] = [pair for pair in merges if {*pair, "".join(pair)} <= kept]
    spec["added_tokens"] = spec["added_tokens"][:1]
    for layer in (model.get_input_embeddings(), head := model.get_output_embeddings()):
        layer.weight = torch.nn.Parameter(layer.weight.detach()[[ids[token] for token in tokens]])
    head.weight.data -= head.weight.data.mean(0)  # smaller logits, with the same softmax
    model.config.vocab_size = len(tokens)
    return model, PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer.from_str(json.dumps(spec)),
        eos_token=whole.eos_token,
        pad_token=whole.eos_token,
        chat_template="{% for message in messages %}{{ message.content + '\n' }}{% endfor %}",
    )


def fine_tune(
    model: torch.nn.Module, tokenizer: PreTrainedTokenizerFast, rows: Sequence[Row], steps: int, rate: float
) -> None:
    rng = random.Random(0)
    epochs = chain.from_iterable(rng.sample(rows, len(rows)) for _ in count())
    optimizer = torch.optim.AdamW(model.parameters(), rate, (0.9, 0.98), weight_decay=0, fused=True)
    schedule = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)
    for _ in range(steps):
        tokens, labels = _padded(tokenizer, islice(epochs, ROWS_PER_STEP))
        model(tokens, labels=labels).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()


def _padded(tokenizer: PreTrainedTokenizerFast, rows: Iterable[Row]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the token ids of prompts and solutions, and the labels, which leave out the prompts."""
    tokens, labels = [], []
    for row in rows:
        prompt = tokenizer.apply_chat_template(as_chat(row), add_generation_prompt=True).input_ids
        solution = tokenizer.encode(row["solution"] + tokenizer.eos_token, add_special_tokens=False)
        tokens.append(torch.tensor(prompt + solution))
        labels.append(torch.tensor([-100] * len(prompt) + solution))
    return pad_sequence(tokens, True), pad_sequence(labels, True, -100)
