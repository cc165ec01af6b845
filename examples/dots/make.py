"""Makes the files of the example with images: pictures of dots, and a tiny Idefics3 that counts them carelessly.

    python -m examples.dots.make [--out DIR] [--steps 1000] [--seed 0]

The same seed gives the same files on the same machine and library versions.
"""

from __future__ import annotations

import argparse
import json
import random
from base64 import b64encode
from io import BytesIO
from pathlib import Path

from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()

import torch  # noqa: E402
import transformers  # noqa: E402
from PIL import Image, ImageDraw  # noqa: E402

from examples.arithmetic.model import CHAT_TEMPLATE, END_ID, PAD_ID, build_model, build_tokenizer  # noqa: E402

QUESTION = "How many?"
SIDE, CELL, MOST = 32, 8, 6
COLOURS = ("red", "green", "blue", "black")
SPLITS = {"train": 600, "heldout": 240, "warm start": 3000}
NOTICED = 0.7
"""The warm start teaches the answers of someone who notices each dot with this probability."""
CONTENT = (
    "{% if message.content is string %}{{ message.content }}{% else %}{% for part in message.content %}"
    "{{ '<image>' if part.type == 'image' else part.text }}{% endfor %}{% endif %}"
)


def draw(dots: int, rng: random.Random) -> bytes:
    """Return a PNG file with dots in different cells of a grid."""
    picture = Image.new("P", (SIDE, SIDE), "white")
    for cell in rng.sample(range((SIDE // CELL) ** 2), dots):
        x, y = (CELL * place + rng.randrange(3) for place in divmod(cell, SIDE // CELL))
        size = rng.choice((4, 5))
        ImageDraw.Draw(picture).ellipse((x, y, x + size, y + size), rng.choice(COLOURS))
    picture.save(file := BytesIO(), "PNG", optimize=True)
    return file.getvalue()


def draw_splits(rng: random.Random) -> dict[str, list[tuple[bytes, int]]]:
    """Return files with their numbers of dots. No file occurs twice, and all numbers are equally frequent."""
    found: dict[bytes, int] = {}
    while len(found) < sum(SPLITS.values()):
        dots = 1 + len(found) % MOST
        found[draw(dots, rng)] = dots
    return {name: [found.popitem() for _ in range(size)] for name, size in SPLITS.items()}


def build_processor() -> transformers.Idefics3Processor:
    """One tile for a picture, and four tokens for a tile."""
    tokenizer, size = build_tokenizer(), {"longest_edge": SIDE}
    tokenizer.add_tokens(["<global-img>"], special_tokens=True)
    tokenizer.chat_template = CHAT_TEMPLATE.replace("{{ message.content }}", CONTENT)
    pixels = transformers.Idefics3ImageProcessorPil(size=size, max_image_size=size, do_image_splitting=False)
    return transformers.Idefics3Processor(pixels, tokenizer, image_seq_len=4, chat_template=tokenizer.chat_template)


def build_seeing_model(image_token_id: int, seed: int) -> transformers.PreTrainedModel:
    """A smaller form of the arithmetic example's Llama, with a vision encoder of one layer."""
    text = build_model(seed)
    vision = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.Idefics3Config(
        text_config=text.config.to_dict() | {"intermediate_size": 64},
        vision_config={**vision, "image_size": SIDE, "patch_size": CELL},
        image_token_id=image_token_id,
        pad_token_id=PAD_ID,
    )
    model = transformers.Idefics3ForConditionalGeneration(config)
    model.generation_config = text.generation_config
    return model


def warm_start(
    model: transformers.PreTrainedModel,
    processor: transformers.Idefics3Processor,
    examples: list[tuple[bytes, int]],
    steps: int,
) -> None:
    """Train on responses of one digit and the end token."""
    pictures = [[Image.open(BytesIO(file)).convert("RGB")] for file, _ in examples]
    message = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": QUESTION}]}
    text = processor.apply_chat_template([message], add_generation_prompt=True)
    inputs = processor(text=[text] * len(pictures), images=pictures, return_tensors="pt")
    digits = torch.tensor(processor.tokenizer.convert_tokens_to_ids([str(n) for n in range(MOST + 1)]))
    noticed = torch.distributions.Binomial(
        torch.tensor([[float(n)] for _, n in examples]), NOTICED, validate_args=False
    )
    targets = noticed.log_prob(torch.arange(MOST + 1.0)).exp()
    optimizer = torch.optim.AdamW(model.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 2e-3, total_steps=steps)
    for rows in torch.randint(len(examples), (steps, 32)):
        tokens = torch.cat([inputs["input_ids"][rows], digits[targets[rows].multinomial(1)]], 1)
        logprobs = model(input_ids=tokens, pixel_values=inputs["pixel_values"][rows]).logits[:, -2:].log_softmax(-1)
        loss = -((targets[rows] * logprobs[:, 0, digits]).sum(1) + logprobs[:, 1, END_ID]).mean()
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent)
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    splits, processor = draw_splits(random.Random(options.seed)), build_processor()
    model = build_seeing_model(processor.image_token_id, options.seed)
    warm_start(model, processor, splits.pop("warm start"), options.steps)
    model.save_pretrained(options.out / "model")
    processor.save_pretrained(options.out / "model")
    for name, examples in splits.items():
        rows = (
            {"prompt": QUESTION, "answer": str(dots), "image": f"data:image/png;base64,{b64encode(file).decode()}"}
            for file, dots in examples
        )
        (options.out / f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


if __name__ == "__main__":
    main()
