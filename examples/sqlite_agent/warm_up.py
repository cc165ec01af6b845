"""Teaches SmolLM2-135M the form of a call, and to repeat its result. No demonstration says which table fits which
question, so that is left to reinforcement learning."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase, get_linear_schedule_with_warmup

from examples.sqlite_agent.task import TABLES, rows

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, RATE, IGNORED = 24, 2e-4, -100
QUESTIONS = ("What is {}?", "I saw {}. What is that?", "Look up {} for me.", "Which things are marked {} here?")
SCHEMAS = [{"function": {"name": table, "parameters": {"properties": {"code": {}}}}} for table in TABLES]


def demonstration(tokenizer: PreTrainedTokenizerBase, row: dict[str, str], step: int) -> torch.Tensor:
    """Return the tokens and labels of an episode, [T, 2]."""
    result = "unknown" if step % 7 == 6 else row["answer"]
    chat = [
        {"role": "user", "content": QUESTIONS[step % len(QUESTIONS)].format(row["code"])},
        {"role": "assistant", "tool_calls": [{"function": {"name": row["table"], "arguments": {"code": row["code"]}}}]},
        {"role": "tool", "content": result},
        {"role": "assistant", "content": result},
    ]
    pairs = []
    for end, message in enumerate(chat, 1):
        own = message["role"] == "assistant"
        tokens = tokenizer.apply_chat_template(chat[:end], SCHEMAS, add_generation_prompt=not own).input_ids
        pairs += [(token, token if own else IGNORED) for token in tokens[len(pairs) :]]
    return torch.tensor(pairs)


def warm_up(folder: Path) -> None:
    tokenizer, model = (
        AutoTokenizer.from_pretrained(MODEL),
        AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32"),
    )
    tokenizer.chat_template = Path(__file__).with_name("chat.jinja").read_text()
    optimizer = torch.optim.AdamW(model.parameters(), RATE, (0.8, 0.95), weight_decay=0, fused=True)
    schedule = get_linear_schedule_with_warmup(optimizer, 0, STEPS)
    by_table = [[row for row in rows("warm_up") if row["table"] == table] for table in TABLES]
    for step, batch in enumerate(islice(zip(*by_table, strict=True), STEPS)):
        tokens, labels = pad_sequence([demonstration(tokenizer, row, step) for row in batch], True, IGNORED).unbind(2)
        model(tokens.clamp(min=0), labels=labels).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    for part in (model, tokenizer):
        part.save_pretrained(folder.with_suffix(".new"))
    folder.with_suffix(".new").rename(folder)
