"""Turns the arguments of `train` into keys of the configuration, and the objects among them into files."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from os import PathLike, fspath
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from gvm_stream.api.factory import FactoryCall
from gvm_stream.api.findings import Findings, shown
from gvm_stream.api.group_size import stated_group
from gvm_stream.api.grpo import SHARED, GrpoTranslation, fields_of
from gvm_stream.api.images import has_images, processor_keys
from gvm_stream.api.inputs import data_source, saved_reward, weighted_parts
from gvm_stream.api.lora import lora_keys
from gvm_stream.api.quantization import quantization_keys
from gvm_stream.api.reward_models import trl_format
from gvm_stream.api.tools import saved_agent, saved_tools
from gvm_stream.api.trl_convention import (
    OWN_LAYOUT,
    evaluation_keys,
    first_row,
    is_list_function,
    naming_completions,
    reads_progress,
    with_prompt_keys,
)
from gvm_stream.api.trl_notes import NOTES
from gvm_stream.broker.rollout_log import EACH
from gvm_stream.config import BUDGETS, Config
from gvm_stream.config.allocation import TARGET
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.error_messages import bad_values, unknown_keys
from gvm_stream.config.overrides import json_value
from gvm_stream.config.recipes import option_keys
from gvm_stream.config.rules.data import takes_images
from gvm_stream.config.synonyms import REFUSED, SYNONYMS
from gvm_stream.config.trl_fields import TRL_NAMES, GrpoArguments
from gvm_stream.errors import ConfigError
from gvm_stream.models.files import max_positions, text_settings, with_revision
from gvm_stream.wording import PYTHON_CALL, Detail

if TYPE_CHECKING:
    from gvm_stream.api.model_objects import Origin

HELD_OUT = ("validation", "test", "eval")
"""Names of the held-out split of a `DatasetDict`; the first one present is used."""
OF_TRAINER = {
    "train_dataset": "data",
    "eval_dataset": "eval_data",
    "reward_funcs": "reward",
    "processing_class": "tokenizer",
    "tokenizer": "tokenizer",
    "reward_processing_classes": "reward_tokenizers",
}
"""Argument names of TRL's trainer."""
NEVER = 1_000_000
"""A number of batches that no run reaches."""


@dataclass
class Arguments:
    """The arguments of `train`. `translate` reads `keywords`, which may hold some of the others."""

    model: Any
    data: Any
    reward: Any
    eval_data: Any
    recipe: str | None
    output_dir: str | PathLike[str] | None
    resume: object
    config: Any
    args: Any
    peft_config: Any
    keywords: dict[str, object]
    tokenizer: Any = None
    reward_tokenizers: Any = None


@dataclass
class Translated:
    keys: dict[str, object]
    """Config values that the call gives, by dotted key."""
    output_dir: str | PathLike[str] | None
    resume: bool
    code: str = ""
    """Checksum of the reward functions and tools."""
    named: dict[str, str] = field(default_factory=dict)
    """The paths in `resume` and `resume_from_checkpoint`, by argument."""
    notes: list[str] = field(default_factory=list)
    origin: Origin | None = None
    """Origin of the model, if it was given as an object."""
    show_completions: int = 0
    trl: GrpoArguments | None = None
    """The fields of a call that has TRL's defaults."""
    own: set[str] = field(default_factory=set)
    """The keys that the call names itself."""
    of_trl: set[str] = field(default_factory=set)
    """The keys that arguments or defaults of TRL have set."""

    @property
    def checkpoint(self) -> str:
        """The path that chooses among the runs, or an empty string."""
        return next(iter(self.named.values()), "")


def translate(call: Arguments, staging: Path) -> Translated:
    """Return the keys of a call. Rows, functions and models are written to `staging`. Raise ConfigError, with all that
    is wrong with the keywords, or DataError."""
    findings = Findings()
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        findings.refuse("train starts its own processes, so start the script with python, not torchrun or accelerate")
    of_trainer = call.keywords.get("reward_funcs") is not None or call.keywords.get("environment_factory") is not None
    _take_names_of_trainer(call, findings)
    if isinstance(call.config, str | PathLike):
        findings.refuse(f"config = {str(call.config)!r}: expected a dict of keys; `gvm-stream run` takes a file")
        call.config = None
    if call.config is not None and not isinstance(call.config, Mapping) and call.args is None:
        call.args, call.config = call.config, None
    given = call.keywords.pop("environment_factory", None)
    factory = None if given is None else FactoryCall(given, call)
    of_trl = {name: value for name, value in call.keywords.items() if name in TRL_NAMES}
    tools, code_of_tools = saved_tools(call.keywords.pop("tools", None), staging / "tools.py", findings)
    agent, code_of_agent = saved_agent(call.keywords.pop("agent", None), staging / "agent.py", findings)
    own = _own_keys(call, findings)
    for key in (tools | agent).keys() & own.keys():
        findings.refuse(f"{key.partition('.')[2]} and {key} are the same argument; expected one of them")
    own |= agent
    method = ({"run.recipe": "recommended"} if own.get(TARGET) else {}) | own  # a target replaces TRL's method
    complete = call.args is not None or (bool(of_trl.keys() - SHARED) and "run.recipe" not in method)
    fields = (fields_of(call.args, findings) if call.args is not None else {}) | of_trl
    grpo = GrpoTranslation(stated_group(call.args, method) | fields, method, findings, complete=complete)
    found = _output_settings(call, grpo.arguments, findings)
    revision = own.get("model.revision") or (grpo.arguments.model_init_kwargs or {}).get("revision") or ""
    keys = _model_keys(call, found, str(revision), staging, findings, adapted="learner.lora_rank" in own)
    source = with_revision(str(keys["model.path"]), str(revision))
    if (loaded := keys.get("model.quantization")) and (other := own.get("model.quantization", loaded)) != loaded:
        findings.refuse(f'model.quantization = {shown(other)}, and model is loaded in "{loaded}"; expected the same')
    if grpo.quantization and found.origin:
        findings.ignore("quantization_config", "as in TRL, a loaded model stays as it is")
    elif grpo.quantization:
        keys |= quantization_keys(grpo.quantization, source, keys | own, findings)
    sees = own.get("data.images") is not False and takes_images(source)
    keys |= _data_keys(call, staging, findings.notes if complete else None, images=sees)
    processor = hasattr(call.tokenizer, "image_processor")
    images = sees and (processor or complete) and (own.get("data.images") or has_images(str(keys["data.train"])))
    keys |= processor_keys(call.tokenizer, source) if images and processor else {}
    rows = None if isinstance(call.data, str | PathLike) else len(call.data)
    context = max_positions(text_settings(source)) if complete else None
    row = first_row(call.data) if complete or of_trainer else {}
    parts = [] if call.reward is None else weighted_parts(call.reward)
    parts = [(naming_completions(part, row) if row else part, weight) for part, weight in parts]
    added = factory.rewards if factory else []
    rewards = _reward_keys(call, parts, grpo.arguments.reward_weights, found, staging, findings, added)
    found.code += code_of_tools + code_of_agent
    if complete:
        found.trl = grpo.arguments
        note = "Arguments that are not given have TRL's defaults (docs/trl.md)."
        findings.notes.append(note if call.args is None else Detail(note))
    as_in_trl = complete and (rewards.get("verifier.kind") == "python" or "verifier.reward_model.paths" in rewards)
    own_prompts = images or not own.keys().isdisjoint(("data.format", "environment.agent"))
    translated = grpo.keys(source, rows, context)
    keys |= translated
    if as_in_trl and row.get("prompt") is not None and not own_prompts:
        keys = with_prompt_keys(keys, row["prompt"], findings)
    if complete or of_trainer:
        keys |= _convention_keys([*(part for part, _ in parts), *added], keys | own | rewards, own, findings)
    keys = {key: _plain(key, value, findings) for key, value in (keys | own | tools | rewards).items()}
    found.keys = _with_factory(factory, keys, found.trl, own, findings) if factory else keys
    found.own, found.of_trl = set(own), translated.keys() - own.keys()
    for key, problem in bad_values(found.keys, "the call"):
        findings.refuse(problem + (f" (from {grpo.fields[key]})" if key in grpo.fields and key not in own else ""))
    found.notes = findings.conclude()
    return found


def _with_factory(
    factory: FactoryCall,
    keys: Mapping[str, object],
    trl: GrpoArguments | None,
    own: Mapping[str, object],
    findings: Findings,
) -> dict[str, object]:
    budgeted = any(own.get(f"run.{key}") for key in ("steps", *BUDGETS))
    if trl and trl.max_steps < 0 and not (factory.has_data or budgeted):
        findings.refuse("environment_factory without train_dataset has no epochs; expected max_steps")
    findings.notes += [NOTES[name] for name in ("environments", "instances", "results", "cut_calls")]
    patient = factory.reads_progress and "learner.max_skipped" not in own
    return factory.adapted(keys) | ({"learner.max_skipped": NEVER} if patient else {})


def _output_settings(call: Arguments, fields: GrpoArguments, findings: Findings) -> Translated:
    """Return what a call says about its folder and its output, without any keys."""
    found = Translated({}, call.output_dir or fields.output_dir, bool(call.resume))
    if isinstance(call.resume, str | PathLike) and call.resume != found.output_dir and _is_path(call.resume):
        found.named["resume"] = os.fspath(call.resume)
    if fields.log_completions:
        found.show_completions = fields.num_completions_to_print or EACH
    elif fields.num_completions_to_print:
        findings.ignore("num_completions_to_print", "log_completions is false")
    if checkpoint := fields.resume_from_checkpoint:
        found.resume = True
        found.named |= {"resume_from_checkpoint": checkpoint} if isinstance(checkpoint, str) else {}
    return found


def _convention_keys(
    rewards: list[object], keys: Mapping[str, object], own: Mapping[str, object], findings: Findings
) -> dict[str, object]:
    """Return the further keys with which the rewards of a call for TRL get what they get there."""
    found, lists = trl_format(rewards, keys, findings), any(map(is_list_function, rewards))
    if (lists or found) and own.keys().isdisjoint(OWN_LAYOUT) and own.get("data.convention") != "auto":
        sizes = evaluation_keys(keys) if lists or "eval.samples" in keys else {}
        revised = sizes | ({"learner.max_skipped": NEVER} if any(map(reads_progress, rewards)) else {})
        found |= {"data.convention": "trl", **revised}
    return found


def _is_path(value: str | PathLike[str]) -> bool:
    """Tell a path from a word such as "auto", which counts as True."""
    text = os.fspath(value)
    return os.sep in text or os.path.exists(text) or bool(re.fullmatch(r"best|.*(best|step|checkpoint)-\d+", text))


def _plain(key: str, value: object, findings: Findings) -> object:
    try:
        return json_value(key, value)
    except ConfigError as error:
        findings.refuse(error.args[0])
        return None


def _take_names_of_trainer(call: Arguments, findings: Findings) -> None:
    for name, own in OF_TRAINER.items():
        if (value := call.keywords.pop(name, None)) is not None:
            if getattr(call, own) is not None:
                findings.refuse(f"{name} and {own} are the same argument; expected one of them")
            setattr(call, own, value)


def _own_keys(call: Arguments, findings: Findings) -> dict[str, object]:
    """Return the keys that are given by their names here."""
    keywords = {name: value for name, value in call.keywords.items() if name not in TRL_NAMES}
    given = {**dict(_leaves(keywords, findings)), **dict(_leaves(call.config or {}, findings, sections=True))}
    given = {key: value for key, value in given.items() if value is not None}
    for problem in unknown_keys(nested(given), lambda _: PYTHON_CALL.place):
        findings.refuse(problem)
    for key, argument in (("run.dir", "output_dir"), ("model.path", "model"), ("data.train", "data")):
        if key in given:
            findings.refuse(f"{key} = {shown(given[key])} cannot be set here; expected it as {argument}")
    return given | ({"run.recipe": call.recipe} if call.recipe else {})


def _leaves(
    config: Mapping[str, object], findings: Findings, *, sections: bool = False
) -> Iterator[tuple[str, object]]:
    """Yield dotted keys with their values, also of `sections` that are given as dicts."""
    for key, value in config.items():
        if "." in key:
            yield key, value
        elif sections and isinstance(value, Mapping) and key in Config.__struct_fields__:
            yield from ((f"{key}.{name}", member) for name, member in value.items())
        elif key == "enable_thinking":
            yield "data.chat_template_kwargs.enable_thinking", value
        elif whole := _whole_name(key, findings):
            yield whole, value


def _whole_name(key: str, findings: Findings) -> str:
    """Return the key with its section. Those that both [sampling] and [eval] have are meant for training."""
    name = SYNONYMS.get(key, key)
    known = [(part.name, one) for part in msgspec.structs.fields(Config) for one in part.type.__struct_fields__]
    sections = [section for section, one in known if one == name]
    if "sampling" in sections or f"sampling.{name}" in REFUSED:
        return f"sampling.{name}"
    if len(sections) == 1:
        return f"{sections[0]}.{name}"
    if sections:
        choices = " or ".join(PYTHON_CALL.setting(f"{section}.{name}") for section in sections)
        findings.refuse(f"{key} is a key of several sections; expected {choices}")
        return ""
    names = {one: one for one in (*TRL_NAMES, *OF_TRAINER, "environment_factory")} | {
        one: f"{part}.{one}" for part, one in reversed(known)
    }
    names = option_keys() | names
    nearest = difflib.get_close_matches(key, names, 1, 0.8)
    hint = f'did you mean "{names[nearest[0]]}"?' if nearest else "it is no key (docs/configuration.md) and not TRL's"
    findings.refuse(f"unknown argument {shown(key)}; {hint}")
    return ""


def _model_keys(
    call: Arguments, found: Translated, revision: str, staging: Path, findings: Findings, *, adapted: bool
) -> dict[str, object]:
    model, tokenizer, lora = call.model, call.tokenizer, call.peft_config
    named = isinstance(model, str | PathLike)
    if tokenizer is not None and not hasattr(getattr(tokenizer, "tokenizer", tokenizer), "get_vocab"):
        findings.refuse(f"processing_class is of type {type(tokenizer).__name__}, expected a tokenizer")
        tokenizer = None
    if not named or tokenizer is not None:
        from gvm_stream.api import model_objects  # imports torch
    if named:
        path = str(Path(model).absolute()) if Path(model).exists() else fspath(model)
        if tokenizer is not None:
            path = model_objects.with_tokenizer(path, revision, tokenizer, staging, findings)
    else:
        found.origin = model_objects.origin_of(
            model, tokenizer, staging, resume=found.resume, adapted=adapted or lora is not None, findings=findings
        )
        path, lora = found.origin.source, lora or found.origin.lora
    source, keys = with_revision(path, revision), dict[str, object]({"model.path": path})
    if found.origin and (quantization := model_objects.quantized_on_loading(model, source)):
        keys["model.quantization"] = quantization
    if tokenizer is not None and (template := model_objects.own_template(tokenizer, source)):
        keys["data.chat_template"] = template
    return keys | (lora_keys(lora, source, findings) if lora is not None else {})


def _data_keys(call: Arguments, staging: Path, notes: list[str] | None, *, images: bool) -> dict[str, object]:
    if call.data is None:
        raise ConfigError("data is missing; expected a Dataset, a list of dicts or a path")
    if isinstance(splits := call.data, Mapping):
        if "train" not in splits:
            raise ConfigError(f"data has the keys {list(splits)}, expected a split named train, or a list of dicts")
        held_out = next((splits[name] for name in HELD_OUT if name in splits), None)
        call.data, call.eval_data = splits["train"], held_out if call.eval_data is None else call.eval_data
    write = partial(data_source, resume=False, images=images, notes=notes)
    keys: dict[str, object] = {"data.train": write(call.data, "data", staging / "train")}
    if isinstance(call.eval_data, Mapping) and all(map(_is_set_of_rows, call.eval_data.values())):
        for name, rows in call.eval_data.items():
            key = "data.heldout_sets." + re.sub(r"\W", "_", str(name), flags=re.ASCII) + ".path"
            if key in keys:
                raise ConfigError(
                    f"eval_data has two sets like {name!r}; expected names of different letters or digits"
                )
            keys[key] = write(rows, f"eval_data[{name!r}]", staging / "heldout")
    elif call.eval_data is not None:
        keys["data.heldout"] = write(call.eval_data, "eval_data", staging / "heldout")
    return keys


def _is_set_of_rows(value: object) -> bool:
    return hasattr(value, "column_names") or (
        isinstance(value, list) and all(isinstance(row, Mapping) for row in value)
    )


def _reward_keys(
    call: Arguments,
    parts: list[tuple[Any, float]],
    weights: list[float] | None,
    found: Translated,
    staging: Path,
    findings: Findings,
    added: Sequence[object],
) -> dict[str, object]:
    """`added` are further rewards, for which the call has neither weights nor tokenizers."""
    reward, given = call.reward, call.reward_tokenizers
    tokenizers = given if isinstance(given, list | tuple) else [given] * (given is not None)
    if tokenizers and len(tokenizers) != len(parts):
        findings.refuse(f"reward_processing_classes has {len(tokenizers)} members; expected one for each reward")
        return {}
    if weights is not None and (len(weights) != len(parts) or isinstance(reward, Mapping)):
        findings.refuse(f"reward_weights = {shown(weights)}: expected one for each of a list of {len(parts)} rewards")
        return {}
    if reward is None and not added:
        return {}
    if weights:
        parts = [(part, weight) for (part, _), weight in zip(parts, weights, strict=True)]
    parts, tokenizers = parts + [(part, 1.0) for part in added], tokenizers and [*tokenizers, *[None] * len(added)]
    try:
        keys, found.code = saved_reward(parts, staging / "rewards.py", tokenizers)
    except ConfigError as error:
        findings.refuse(error.args[0])
        return {}
    return {f"verifier.{key}": value for key, value in keys.items()}
