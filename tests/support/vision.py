"""Tiny random checkpoints of the families that see, with their processors; and what transformers computes for them."""

from __future__ import annotations

import json
from io import BytesIO
from pathlib import Path

import numpy as np
import torch
import transformers
from PIL import Image

from gvm_stream.models.vision.encoder import encoder_modules
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.tasks.images.store import ImageStore

FIRST = 102
"""Id of the first token that is added to those of the arithmetic example."""
QWEN_TOKENS = ["<|vision_start|>", "<|vision_end|>", "<|image_pad|>", "<|video_pad|>"]
QWEN_IDS = {f"{name}_token_id": FIRST + i for i, name in enumerate(("vision_start", "vision_end", "image", "video"))}
TILES = [f"<row_{row}_col_{column}>" for row in (1, 2) for column in (1, 2)]
IDEFICS_TOKENS = ["<fake_token_around_image>", "<image>", "<end_of_utterance>", "<global-img>", *TILES]
TEMPLATE = (
    "{% for message in messages %}{{ '<|assistant|>' if message.role == 'assistant' else '<|user|>' }}"
    "{% if message.content is string %}{{ message.content }}{% else %}{% for part in message.content %}"
    "{{ 'IMAGE' if part.type == 'image' else part.text }}{% endfor %}{% endif %}"
    "{{ '<|end|>' if message.role == 'assistant' }}{% endfor %}{{ '<|assistant|>' if add_generation_prompt }}"
)


def save_processor(folder: Path, config: transformers.PreTrainedConfig) -> None:
    """Add image tokens to the tokenizer in `folder`, and write the files of a processor as the hub has them."""
    if config.model_type == "idefics3":
        tokens, image, kind = IDEFICS_TOKENS, "<image>", "Idefics3Processor"
        settings = {"image_processor_type": "Idefics3ImageProcessor", "max_image_size": {"longest_edge": 32}}
        settings["size"] = {"longest_edge": 64}
        (folder / "processor_config.json").write_text(json.dumps({"processor_class": kind, "image_seq_len": 4}))
    else:
        tokens, image = QWEN_TOKENS, "<|vision_start|><|image_pad|><|vision_end|>"
        kind = type(config).__name__.replace("Config", "Processor").replace("Qwen3_5", "Qwen3VL").replace("Moe", "")
        settings = {"image_processor_type": "Qwen2VLImageProcessor", "merge_size": 2, "temporal_patch_size": 2}
        settings |= {"patch_size": 8, "size": {"shortest_edge": 32 * 32, "longest_edge": 64 * 64}}
    (folder / "preprocessor_config.json").write_text(json.dumps({"processor_class": kind, **settings}))
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(tokens, special_tokens=True)
    tokenizer.chat_template = TEMPLATE.replace("IMAGE", image)
    tokenizer.save_pretrained(folder)


def picture(seed: int, size: tuple[int, int] = (64, 32)) -> Image.Image:
    return Image.fromarray(np.random.default_rng(seed).integers(0, 256, (4, 4, 3), np.uint8)).resize(size)


def png(image: Image.Image) -> bytes:
    image.save(file := BytesIO(), "PNG")
    return file.getvalue()


class Seeing:
    """A checkpoint with a store of images in `folder`."""

    def __init__(self, model: Path, folder: Path) -> None:
        self.path, self.store = str(model), ImageStore(folder)
        self.images = PromptImages(self.path, {}, self.store.read)
        self.model = transformers.AutoModelForImageTextToText.from_pretrained(model, dtype=torch.float32)
        self._inputs = {}

    def prompt(self, *parts: str | Image.Image) -> np.ndarray:
        """Return the token ids of a user's message, with image ids."""
        processor, pictures = self.images.processor, [part for part in parts if not isinstance(part, str)]
        content = [{"type": "text", "text": part} if isinstance(part, str) else {"type": "image"} for part in parts]
        text = processor.apply_chat_template([{"role": "user", "content": content}], add_generation_prompt=True)
        inputs = processor(text=[text], images=[pictures] if pictures else None, return_tensors="pt")
        tokens = inputs["input_ids"][0].numpy().astype(np.int32)
        own = [self.images.tokens(self.store.add(png(one))) for one in pictures]
        tokens[tokens == self.images.token_id] = [token for one in own for token in one if token < 0]
        self._inputs[tokens.tobytes()] = inputs
        return tokens

    def logprobs(self, prompt: np.ndarray, response: np.ndarray) -> torch.Tensor:
        """Return the log-probs of a response to a `prompt` as transformers generates it, from the processor."""
        self.model.base_model.rope_deltas = None
        output, found = self.model(**self._inputs[prompt.tobytes()], use_cache=True), []
        for token in response.tolist():
            found.append(output.logits[0, -1].log_softmax(-1)[token])
            output = self.model(input_ids=torch.tensor([[token]]), past_key_values=output.past_key_values)
        return torch.stack(found)

    @torch.no_grad()
    def next_token(self, prompt: np.ndarray, temperature: float, response: tuple[int, ...]) -> torch.Tensor:
        """Return the probabilities of the token after the beginning of a response, likewise."""
        self.model.base_model.rope_deltas = None
        output = self.model(**self._inputs[prompt.tobytes()], use_cache=True)
        for token in response:
            output = self.model(input_ids=torch.tensor([[token]]), past_key_values=output.past_key_values)
        return (output.logits[0, -1] / temperature).softmax(-1)

    def prompts(self) -> list[np.ndarray]:
        """Return equal texts with different images, several images, one of them twice, and no image."""
        one, other, tall, text = picture(0), picture(1), picture(2, (32, 80)), "A long common beginning: "
        parts = [(text, one, "?"), (text, other, "?"), (one, tall, "and", one), (text,)]
        return [self.prompt(*some) for some in parts]


def encoder_calls(model) -> list[object]:
    """Return a list that grows whenever the vision encoder runs."""
    calls = []
    encoder_modules(model)[0].register_forward_hook(lambda *_: calls.append(None))
    return calls
