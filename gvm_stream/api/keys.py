"""Turns the arguments of `train` into keys of the configuration, and the objects among them into files."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from gvm_stream.api.agent_keys import FactoryCall, saved_agent, saved_tools
from gvm_stream.api.arguments import OUTPUT_DIR, Arguments, Findings, shown
from gvm_stream.api.data_keys import data_keys, first_row, has_images, with_prompt_keys
from gvm_stream.api.model_keys import given_model, processor_keys
from gvm_stream.api.reward_keys import given_reward, trl_convention_keys
from gvm_stream.api.trl_config import GrpoTranslation
from gvm_stream.broker.completions.rollout_log import EACH
from gvm_stream.common.files import numbered_folders
from gvm_stream.common.kept_models import kept_model
from gvm_stream.config import Config
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.error_messages import bad_values, unknown_keys
from gvm_stream.config.overrides import json_value
from gvm_stream.config.recipes import option_keys
from gvm_stream.config.rules.data import takes_images
from gvm_stream.config.synonyms import REFUSED, SYNONYMS
from gvm_stream.config.trl_fields import TRL_NAMES, GrpoArguments
from gvm_stream.config.wording import PYTHON_CALL, Detail
from gvm_stream.errors import ConfigError

if TYPE_CHECKING:
    from gvm_stream.api.model_objects import Origin

OF_TRAINER = {
    "train_dataset": "data",
    "eval_dataset": "eval_data",
    "reward_funcs": "reward",
    "processing_class": "tokenizer",
    "tokenizer": "tokenizer",
    "reward_processing_classes": "reward_tokenizers",
}
"""Argument names of TRL's trainer."""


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
    of_trainer = any(call.keywords.get(name) is not None for name in ("reward_funcs", "environment_factory"))
    _take_names_of_trainer(call, findings)

    given_factory = call.keywords.pop("environment_factory", None)
    factory = None if given_factory is None else FactoryCall(given_factory, call)
    tools, code_of_tools = saved_tools(call.keywords.pop("tools", None), staging / "tools.py", findings)
    agent, code_of_agent = saved_agent(call.keywords.pop("agent", None), staging / "agent.py", findings)
    own = _own_keys(call, findings)
    for key in (tools | agent).keys() & own.keys():
        findings.refuse(f"{key.partition('.')[2]} and {key} are the same argument; expected one of them")
    own |= agent

    fields = {name: value for name, value in call.keywords.items() if name in TRL_NAMES}
    grpo = GrpoTranslation(call.args, fields, own, findings)
    for_trl = grpo.with_defaults or of_trainer
    found = _output_settings(call, grpo.arguments, findings)
    call.model = _kept_for_resume(call.model, found)
    keys, source, found.origin = given_model(call, own, grpo.arguments, staging, findings)

    may_see_images = own.get("data.images") is not False and takes_images(source)
    keys |= data_keys(call, staging, findings.notes if grpo.with_defaults else None, images=may_see_images)
    has_processor = hasattr(call.tokenizer, "image_processor")
    images_matter = may_see_images and (has_processor or grpo.with_defaults)
    images = images_matter and (own.get("data.images") or has_images(str(keys["data.train"])))
    if images and has_processor:
        keys |= processor_keys(call.tokenizer, source)

    row = first_row(call.data) if for_trl else {}
    added = factory.rewards if factory else []
    reward = given_reward(call, row, grpo.arguments.reward_weights, added, staging, findings)
    found.code = reward.code + code_of_tools + code_of_agent

    if grpo.with_defaults:
        found.trl = grpo.arguments
        note = "Arguments that are not given have TRL's defaults (docs/trl.md)."
        findings.notes.append(note if call.args is None else Detail(note))
    of_trl = grpo.keys(source, rows=None if isinstance(call.data, str | PathLike) else len(call.data))
    keys |= of_trl
    reward_of_trl = reward.keys.get("verifier.kind") == "python" or "verifier.reward_model.paths" in reward.keys
    own_prompts = images or "data.format" in own or "environment.agent" in own
    if grpo.with_defaults and reward_of_trl and row.get("prompt") is not None and not own_prompts:
        keys = with_prompt_keys(keys, row["prompt"], findings)
    if for_trl:
        keys |= trl_convention_keys(reward.parts, keys | own | reward.keys, own, findings)

    keys = {key: _plain(key, value, findings) for key, value in (keys | own | tools | reward.keys).items()}
    found.keys = factory.adapted(keys, own, found.trl, findings) if factory else keys
    found.own, found.of_trl = set(own), of_trl.keys() - own.keys()
    for key, problem in bad_values(found.keys, "the call"):
        findings.refuse(problem + (f" (from {grpo.fields[key]})" if key in grpo.fields and key not in own else ""))
    found.notes = findings.conclude()
    return found


def _take_names_of_trainer(call: Arguments, findings: Findings) -> None:
    """Move arguments that have TRL's names to their places, and a `GRPOConfig` from `config` to `args`."""
    for name, own in OF_TRAINER.items():
        if (value := call.keywords.pop(name, None)) is not None:
            if getattr(call, own) is not None:
                findings.refuse(f"{name} and {own} are the same argument; expected one of them")
            setattr(call, own, value)
    if isinstance(call.config, str | PathLike):
        findings.refuse(f"config = {str(call.config)!r}: expected a dict of keys; `gvm-stream run` takes a file")
        call.config = None
    if call.config is not None and not isinstance(call.config, Mapping) and call.args is None:
        call.args, call.config = call.config, None


def _own_keys(call: Arguments, findings: Findings) -> dict[str, object]:
    """Return the keys that the call names itself: as keywords, in `config` or as `recipe`."""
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


def _kept_for_resume(model: object, found: Translated) -> object:
    """Return the copy that the run to resume has of the model, if it has one. The original may have changed, or be
    gone."""
    if not (found.resume and isinstance(model, str | PathLike)):
        return model
    runs, path = numbered_folders(Path(found.output_dir or OUTPUT_DIR).absolute()), os.fspath(model)
    named = [run for run in runs if found.checkpoint and Path(found.checkpoint).resolve().is_relative_to(run.resolve())]
    return next((copy for run in reversed(named or runs) if (copy := kept_model(run, path)) != path), model)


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
