"""The model card of a trained model: how its prompts were formatted in training, and where its responses ended.

`gvm_stream.json` has this for programs, and a section of `README.md` for people.

The JSON file has `base_model`, `environment`, `format`, `system`, `prompt_template`, `chat_template_kwargs`,
`chat_template_replaced`, `prompt_prefix` (the text with which all training prompts began) and `eos_token_id`. Where
training sets differ, `system_by_set` and `prompt_template_by_set` have the value of each. After QLoRA,
`base_quantization_config` has the arguments of `BitsAndBytesConfig`.
"""

from __future__ import annotations

import json
import re
from itertools import takewhile
from pathlib import Path
from typing import Any

import numpy as np

from gvm_stream.common.kept_models import kept_origin
from gvm_stream.config import Config
from gvm_stream.config.data import DataSection, prompt_sources
from gvm_stream.errors import GvmStreamError
from gvm_stream.models.files import RECORD, text_settings
from gvm_stream.models.folder_files import Files, description, end_tokens_in, fields, to_json
from gvm_stream.models.quantization import bitsandbytes_arguments
from gvm_stream.models.tokens import load_tokenizer, read_template
from gvm_stream.tasks.data.prompt_store import load_prompt_set

README = "README.md"
PROCESSOR, IMAGE_PROCESSOR = "processor_config.json", "preprocessor_config.json"
ADAPTER_NOTE = (
    "An unmerged adapter is served with the generation config of its base model: pass the end tokens to generate() as "
    "eos_token_id, or to vLLM as stop_token_ids. To merge it, use `gvm-stream export` or save_model with a dtype: "
    "merge_and_unload() in bfloat16 loses most of a small update."
)

_BEGIN, _END = b"<!-- gvm-stream -->\n", b"<!-- end of gvm-stream -->\n\n"
_FRONT_MATTER = re.compile(rb"---\r?\n.*?^---\r?\n", re.DOTALL | re.MULTILINE)


def trained_files(config: Config, run: Path, source: str = "") -> Files:
    """Return all files but the weights for a model of the run in the folder `run`: those of `source`, by default
    `model.path`, with the model card."""
    source, data = source or config.model.source, config.data
    files = description(source, data.chat_template)
    chat = data.format == "chat" and not config.environment.id
    sets = {one.name: one.data for one in prompt_sources(data, "train")}
    origin = kept_origin(Path(config.model.source))
    record: dict[str, Any] = {
        "base_model": origin.path if origin else config.model.source,
        "environment": config.environment.id,
        "format": "chat" if config.environment.id else data.format,
        **_by_set("system", {name: one.system if chat else "" for name, one in sets.items()}),
        **_by_set("prompt_template", {name: one.prompt_template for name, one in sets.items()}),
        "chat_template_replaced": bool(data.chat_template),
        "chat_template_kwargs": data.chat_template_kwargs,
        "prompt_prefix": "" if config.environment.id else _prompt_prefix(run, source),
        "eos_token_id": end_tokens_in(files),
    }
    if config.sampling.stops:
        record["stop_strings"] = [*config.sampling.stops]
    if source == config.model.source and config.model.quantized:
        record["base_quantization_config"] = bitsandbytes_arguments(config.model.quantized, config.model.dtype)
        stored = text_settings(source).get("quantization_config") or {}
        if (skipped := stored.get("llm_int8_skip_modules")) is not None:
            record["base_quantization_config"]["llm_int8_skip_modules"] = skipped
    if data.images:
        files, record["processor_kwargs"] = with_processor(files, source, data), data.processor_kwargs
    return files | {RECORD: to_json(record), README: _readme(files.get(README, b""), record)}


def with_processor(files: Files, source: str, data: DataSection) -> Files:
    """Return the files with the settings that the processor of `source` has in the run. Those for videos stay."""
    from gvm_stream.models.vision.processor import load_processor

    own, settings = fields(files, PROCESSOR), load_processor(source, data.processor_kwargs).to_dict()
    edited = {IMAGE_PROCESSOR: settings["image_processor"] | {"processor_class": settings["processor_class"]}}
    if "image_processor" not in own:  # as before transformers 5
        del settings["image_processor"]
    edited[PROCESSOR] = own | settings
    if data.chat_template:  # the processor may have another template than the tokenizer
        files = files | {"chat_template.jinja": read_template(data.chat_template).encode()}
        files.pop("chat_template.json", None)
    return files | {name: to_json(content) for name, content in edited.items()}


def statements(record: dict[str, Any]) -> list[tuple[str, str]]:
    """Return what a user of the model needs to know from `gvm_stream.json`: labels with their literal values, and
    sentences, whose value is empty."""
    found = []
    if record["format"] == "raw":
        found.append(("Prompts were raw text, without a chat template.", ""))
    elif record["chat_template_replaced"]:
        found.append(("The chat template, in chat_template.jinja, is not that of the base model.", ""))
    if not (record["system"] or record["system_by_set"] or record["environment"]):
        found.append(("No system prompt was added beyond what the rows or the chat template have.", ""))
    if "processor_kwargs" in record:
        found.append(('The processor has the settings of training. Its image processor had backend="pil".', ""))
    kwargs = record["chat_template_kwargs"]
    values = {"Environment that wrote the prompts": record["environment"]}
    for key, label in (("system", "System prompt"), ("prompt_template", "Prompt template")):
        values[label] = record[key]
        values |= {f"{label} of the set {name}": text for name, text in record[f"{key}_by_set"].items()}
    values["Arguments of the chat template"] = json.dumps(kwargs, ensure_ascii=False, default=str) if kwargs else ""
    values["Common prefix of all training prompts"] = record["prompt_prefix"]
    if quantized := record.get("base_quantization_config"):
        values["BitsAndBytesConfig for the base model of the adapter (not for a merged model)"] = json.dumps(quantized)
    values["End tokens (eos_token_id)"] = str(record["eos_token_id"])
    if stops := record.get("stop_strings"):
        values["Stop strings (stop_strings of generate(), stop of vLLM)"] = json.dumps(stops, ensure_ascii=False)
    return found + [(f"{label}:", value) for label, value in values.items() if value]


def _by_set(key: str, values: dict[str, str]) -> dict[str, Any]:
    """Return the value under `key` if all training sets have the same, and else the value of each set."""
    same = len(set(values.values())) == 1
    return {key: next(iter(values.values())) if same else "", f"{key}_by_set": {} if same else values}


def _prompt_prefix(run: Path, source: str) -> str:
    """Return the longest common prefix of the tokenised training prompts, as text, up to an image. It shows a system
    prompt that comes from the rows or from the chat template. It is empty on a host without the prepared prompts."""
    try:
        prompts = [prompt.tokens for prompt in load_prompt_set(run / "prompts.msgpack").train]
    except GvmStreamError:
        return ""
    first, last = (np.frombuffer(extreme(prompts), "<i4").tolist() for extreme in (min, max))  # these differ earliest
    tokens = [token for token, _ in takewhile(lambda pair: 0 <= pair[0] == pair[1], zip(first, last, strict=False))]
    return str(load_tokenizer(source).decode(tokens, clean_up_tokenization_spaces=False))


def _readme(original: bytes, record: dict[str, Any]) -> bytes:
    """Return the original's model card with a section on this training, in place of that of an earlier run. The YAML
    front matter, which has the licence, stays first."""
    original = re.sub(rb"(?s)%b.*%b" % (_BEGIN, _END), b"", original)
    parts = [
        "# Trained with gvm-stream",
        f"This model was trained from `{record['base_model']}` with reinforcement learning. Format its prompts as in "
        f"training, as follows; `{RECORD}` has the same for programs.",
    ]
    for label, value in statements(record):
        fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", value))])
        parts.append(f"{label}\n\n{fence}text\n{value}\n{fence}" if value else label)
    parts.append(f"A prompt with a system message of its own kept that one. {ADAPTER_NOTE}")
    start = front.end() if (front := _FRONT_MATTER.match(original)) else 0
    if original[start:].strip():
        parts.append("The rest of this page is the model card of the base model.")
    return original[:start] + _BEGIN + "\n\n".join(parts).encode() + b"\n" + _END + original[start:]
