"""Rules about the prompts: their sources and columns, environments, chat templates and images."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from difflib import get_close_matches
from importlib.util import find_spec
from operator import attrgetter
from os.path import basename

import msgspec

from gvm_stream.config import Config, DataSection, EnvironmentSection, HeldoutSet
from gvm_stream.config.data import LAYOUT_KEYS, PLACEHOLDER, TABLES, Split, prompt_sources
from gvm_stream.config.printing import toml_value
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.models.files import base_of, read_settings
from gvm_stream.models.tokens import own_template, read_template
from gvm_stream.models.vision.processor import MODEL_TYPES

TEMPLATE_ARGUMENTS = {
    *("messages", "conversation", "chat_template", "add_generation_prompt", "continue_final_message", "tokenize"),
}
"""Arguments of a chat template that gvm-stream sets itself."""
IMAGE_KEYS = ("data.image_column", "data.image_urls", "data.processor_kwargs", "learner.train_vision_encoder")


def sources(data: DataSection) -> Iterator[str]:
    if data.source == "reasoning_gym":
        if data.train_sets or data.heldout_sets:
            yield 'data.train_sets and data.heldout_sets are incompatible with data.source = "reasoning_gym"'
        if not data.reasoning_gym.task:
            yield 'data.reasoning_gym.task must name a task when data.source = "reasoning_gym"'
        return
    for one, several in (("train", data.train_sets), ("heldout", data.heldout_sets)):
        if several and (path := getattr(data, one)):
            yield f'data.{one} = "{path}" and data.{one}_sets exclude each other: make it one of the sets'
    if not data.train and not data.train_sets:
        yield f'data.train must name the training prompts when data.source = "{data.source}"'
    shares = {name: own.share for name, own in data.train_sets.items()}
    if any(shares.values()) and (without := [name for name, share in shares.items() if not share]):
        yield f"data.train_sets.{without[0]}.share must be above 0, as other sets have a share"


def layout(data: DataSection) -> Iterator[str]:
    """Each of `LAYOUT_KEYS` must be right, and of use to one of the sets that it holds for."""
    sections: dict[str, DataSection | HeldoutSet] = {"data": data}
    sections |= {f"data.train_sets.{name}": own for name, own in data.train_sets.items()}
    sections |= {f"data.heldout_sets.{name}": own for name, own in data.heldout_sets.items()}
    splits: tuple[Split, ...] = ("train", "heldout")
    paths = [(source, getattr(source.data, split)) for split in splits for source in prompt_sources(data, split)]
    for section, own in sections.items():
        unset = DataSection() if own is data else HeldoutSet(path="")
        reached = [(one.data, one.data.file_format(path)) for one, path in paths if section in ("data", one.key)]
        problems = {
            "prompt_template": [
                (
                    not (data.images or PLACEHOLDER.search(own.prompt_template)),
                    "names no column; expected {{name}} for each of them",
                ),
                (own.prompt_column != unset.prompt_column, f"and {section}.prompt_column exclude each other"),
                (
                    all(one.prompt_template != own.prompt_template for one, _ in reached),
                    "has no effect: every set has a prompt of its own",
                ),
            ],
            "choice_columns": [(data.source == "reasoning_gym", 'has no effect with data.source = "reasoning_gym"')],
            "choice_answer": [
                (not any(one.option_columns for one, _ in reached), f"has no effect without {section}.choice_columns")
            ],
            "column_names": [
                (len(set(own.column_names)) < len(own.column_names), "has a name twice"),
                (all(kind not in TABLES for _, kind in reached), "has no effect: it is for CSV, TSV and Excel files"),
            ],
            "sheet": [(all(kind != "xlsx" for _, kind in reached), "has no effect: it is for Excel files (.xlsx)")],
        }
        for key in LAYOUT_KEYS:
            for found, problem in problems[key] if getattr(own, key) != getattr(unset, key) else ():
                if found:
                    yield f"{section}.{key} = {msgspec.json.encode(getattr(own, key)).decode()[:200]} {problem}"


def solutions(config: Config) -> Iterator[str]:
    for key in ("solution_starts", "solution_after_failure"):
        if (value := getattr(config.data, key)) and not config.data.solution_column:
            yield f"data.{key} = {str(value).lower()} needs data.solution_column, the column with the solutions"


def environment(config: Config) -> Iterator[str]:
    environment, data = config.environment, config.data
    yield from _tools(environment, data)
    if config.sampling.stops:
        yield (
            f"sampling.stop = {[*config.sampling.stops]} is for plain prompts; expected none with tools, an agent or "
            "an environment, of which the last two pass `stop` with their requests"
        )
    for key in ("train", "heldout", "train_sets", "heldout_sets", "solution_column"):
        if environment.id and getattr(data, key):
            yield (
                f'data.{key} and environment.id = "{environment.id}" exclude each other: an environment brings its '
                "own tasks"
            )
    if environment.timeout_s >= config.stream.progress_s:
        yield (
            f"environment.timeout_s = {environment.timeout_s:g} must be below stream.progress_s = "
            f"{config.stream.progress_s:g}, after which a rollout without a new token counts as lost"
        )


def _tools(environment: EnvironmentSection, data: DataSection) -> Iterator[str]:
    for key, value, expected in (
        ("environment.id", environment.id, "one of them, since an environment brings its own tools"),
        ("environment.agent", environment.tools and basename(environment.agent), "the tools in the agent's requests"),
        ("environment.folder", environment.folder, "the folder with each function, as path/file.py:name"),
        ("environment.python", environment.python, "all packages in the installation of the run"),
        ("data.format", data.format == "raw" and data.format, '"chat", since the chat template renders the turns'),
        ("data.images", environment.agent and data.images, "false, since an agent's requests are text"),
        ("data.solution_column", data.solution_column, "none, since a worked solution has only one turn"),
        ("data.chat_template_kwargs.tools", data.chat_template_kwargs.get("tools"), "one of them"),
    ):
        if (environment.tools or environment.agent) and value:
            given = json.dumps(value, default=str)
            yield f"{key} = {given} is incompatible with {environment.setting}; expected {expected}"


def chat_template(config: Config) -> Iterator[str]:
    data = config.data
    if not (data.chat_template or data.chat_template_kwargs):
        return
    import jinja2
    from jinja2.ext import loopcontrols

    key = "chat_template" if data.chat_template else "chat_template_kwargs"
    if data.format == "raw" and not config.environment.id:
        yield f'data.{key} is for data.format = "chat"; "raw" takes prompts as they are'
    if data.chat_template and (renderer := config.environment.renderer.get("name", "default")) != "default":
        yield (
            f'data.chat_template and environment.renderer.name = "{renderer}" exclude each other: that renderer reads '
            "no template"
        )
    template = read_template(data.chat_template) or own_template(config.model.source)
    try:  # transformers adds a tag of its own to Jinja
        parsed = jinja2.Environment(extensions=[loopcontrols]).parse(
            re.sub(r"{%-?\s*(end)?generation\s*-?%}", "", template)
        )
    except (jinja2.TemplateSyntaxError, RecursionError) as error:
        which = (
            f"data.chat_template = {data.chat_template[:200]!r}" if data.chat_template else "the model's chat template"
        )
        yield f"{which} is no valid Jinja in line {getattr(error, 'lineno', 1)}: {error}"
        return
    read = {node.name for node in parsed.find_all(jinja2.nodes.Name) if node.ctx == "load"}
    if data.chat_template and "messages" not in read:
        yield f"data.chat_template = {data.chat_template[:200]!r} does not read `messages`, the prompt"
    for name, value in data.chat_template_kwargs.items():
        where = f"data.chat_template_kwargs.{name} = {msgspec.json.encode(value).decode()}"
        if name in TEMPLATE_ARGUMENTS:
            yield f"{where} cannot be set: gvm-stream does"
        if template and name not in read:
            nearest = "".join(f'; did you mean "{one}"?' for one in get_close_matches(name, read, 1))
            yield f"{where} would have no effect: the chat template has no such variable{nearest}"
        if isinstance(value, str) and value.lower() in ("true", "false"):
            yield f"{where} is a text, which a template takes for true; expected true or false"


def images(config: Config) -> Iterator[str]:
    def setting(key: str) -> str:
        return f"{key} = {toml_value(attrgetter(key)(config), short=True)}"

    data = config.data
    if not data.images:
        for key in IMAGE_KEYS:
            if attrgetter(key)(config):
                yield f"{setting(key)} would have no effect; expected data.images = true with it"
        return
    for key, refused, reason in (
        ("environment.id", config.environment.id, "whose tasks are text"),
        ("data.source", data.source == "reasoning_gym", "whose tasks are text"),
        ("data.format", data.format == "raw", 'since the chat template places the images; expected "chat"'),
    ):
        if refused:
            yield f"data.images = true is incompatible with {setting(key)}, {reason}"
    if (kind := model_type(config.model.source)) and kind not in MODEL_TYPES:
        yield (
            f"data.images = true, and {setting('model.path')} is of the type {kind}; expected one of "
            f"{', '.join(MODEL_TYPES)}"
        )
    if not find_spec("PIL"):
        yield f"data.images = true needs an optional package: {install_advice('images')}"


def model_type(source: str) -> str:
    return str(read_settings(base_of(source), "config.json").get("model_type", ""))


def takes_images(source: str) -> bool:
    return model_type(source) in MODEL_TYPES
