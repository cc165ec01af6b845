"""Translates TRL's `GRPOConfig`, or its fields as arguments, into keys of the configuration (docs/trl.md)."""

from __future__ import annotations

import dataclasses
import math
import os
from collections.abc import Iterator, Mapping
from enum import Enum
from importlib.util import find_spec
from typing import Any, NamedTuple, get_args, get_type_hints

import msgspec

from gvm_stream.api.arguments import Findings, shown
from gvm_stream.config import BUDGETS, AllocationSection, LearnerSection, SamplingSection, TrackerName
from gvm_stream.config.allocation import GROUP, TARGET
from gvm_stream.config.dotted_keys import dotted, nested
from gvm_stream.config.recipes import PLAIN, RECIPES, recipe_keys
from gvm_stream.config.trl_fields import AFFECT_RESULT, IGNORED, RENAMED, TRL_NAMES, UNSUPPORTED, GrpoArguments
from gvm_stream.config.wording import Detail
from gvm_stream.models.dtypes import runs_in_float16
from gvm_stream.models.files import max_positions, text_settings

SHARED = frozenset(
    {
        *("seed", "temperature", "weight_decay", "warmup_steps", "max_grad_norm", "gradient_checkpointing", "optim"),
        *("chat_template_kwargs", "learning_rate", "lr_scheduler_type", "max_completion_length", "max_prompt_length"),
        *("max_steps", "num_generations", "save_steps", "top_p", "top_k", "min_p", "repetition_penalty"),
        *("log_completions", "num_completions_to_print"),
        "max_tool_calling_iterations",
    }
)
"""Fields that are also names of keys here, so that they do not show a call to be written for TRL."""
BATCH = ("per_device_train_batch_size", "gradient_accumulation_steps", "steps_per_generation", "generation_batch_size")
AGGREGATES = {"grpo": "seq_mean", "dr_grpo": "seq_const", "luspo": "seq_sum"}
"""`learner.aggregate` by `loss_type`; all others have `token_mean`."""
SET_BY_TRL = ("accelerator_config", "dataloader_pin_memory", "do_eval")
"""Fields that differ from their defaults in a `GRPOConfig` that was given none of them."""
ON_ANYWAY = (
    *("shuffle_dataset", "disable_dropout", "vllm_importance_sampling_correction", "greater_is_better"),
    *("do_train", "do_eval", "eval_on_start", "save_safetensors", "tf32", "vllm_enable_prefix_caching"),
)
"""Ignored fields for which False asks for something that a run does not do. For the others it needs no note."""
LOGGING_STEPS = 10
"""TRL's default of `logging_steps`, which stands for an `eval_steps` of None."""
NO_CLIPPING = 1e30
STD_EPSILON = 1e-4
"""Epsilon that TRL adds to the standard deviation of a group's rewards."""
PLAIN_ADAMW = ("adamw", "adamw_torch", "adamw_torch_fused", "adamw_hf", "adamw_apex_fused")
ADAMW_8BIT = ("adamw_8bit", "adamw_bnb_8bit", "paged_adamw_8bit", "adamw_torch_8bit")
STOPS, INCLUDE = ("stop", "stop_strings"), "include_stop_str_in_output"
"""Entries of `generation_kwargs`, by the names of transformers and of vLLM."""


def _fields_of(config: object, findings: Findings) -> dict[str, object]:
    """Return the fields of a `GRPOConfig` that the user has set, as far as that can be told."""
    if isinstance(config, Mapping):
        return dict(config)
    if not dataclasses.is_dataclass(config) or not hasattr(config, "num_generations"):
        findings.refuse(f"args is of type {type(config).__name__}, expected a GRPOConfig or a dict of its fields")
        return {}
    of_trl, general = (_declared_by(package, config) for package in ("trl", "transformers"))
    given = {}
    for field in dataclasses.fields(config):
        name, value = field.name, getattr(config, field.name)
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        usual = getattr(GrpoArguments(), name, default)  # a subclass or another release may have other defaults
        unset = value == usual or (not (value or usual) and name in IGNORED)
        if (unset and name not in UNSUPPORTED) or name in SET_BY_TRL or not field.init:
            continue
        if name in TRL_NAMES or (name in of_trl - general and value != default):
            given[name] = value
        elif name in general and value != default:  # the class itself may have set it, so it cannot be refused
            findings.ignore(name, "this release of gvm-stream does not know these fields of transformers")
        elif value != default:
            findings.ignore(name, f"they are fields of {type(config).__name__}, and not of TRL's class")
    if "steps_per_generation" in given:  # TRL has computed the one from the other
        given.pop("generation_batch_size", None)
    if given.get("steps_per_generation") == given.get("gradient_accumulation_steps", 1):
        del given["steps_per_generation"]
    return given


def _declared_by(package: str, config: object) -> set[str]:
    """Return the fields that `config` has from the dataclasses of a package."""
    kinds = [kind for kind in type(config).__mro__ if kind.__module__.startswith(f"{package}.")]
    return {field.name for kind in kinds if dataclasses.is_dataclass(kind) for field in dataclasses.fields(kind)}


class GrpoTranslation:
    """The keys for a call's `args`, and for the `keywords` that are fields of `GRPOConfig`. The `own` keys of the call
    win over them."""

    def __init__(
        self, args: object, keywords: Mapping[str, object], own: Mapping[str, object], findings: Findings
    ) -> None:
        if own.get(TARGET):  # a target replaces TRL's method
            own = {"run.recipe": "recommended", **own}
        self._findings, self._own = findings, own
        self.with_defaults = args is not None or (bool(keywords.keys() - SHARED) and "run.recipe" not in own)
        """Whether TRL's defaults stand for the fields that are not given, except where a recipe has its own method."""
        given = {**_stated_group(args, own), **({} if args is None else _fields_of(args, findings)), **keywords}
        self._given = dict(self._usable({RENAMED.get(name, name): value for name, value in given.items()}))
        self.arguments = GrpoArguments(**self._given)
        logging_steps = given.get("logging_steps")
        self._logging_steps = logging_steps if isinstance(logging_steps, int | float) else LOGGING_STEPS
        name = own.get("run.recipe")
        self._recipe = RECIPES[name].keys if isinstance(name, str) and name in RECIPES else {}
        self._keys: dict[str, object] = {}
        self.fields: dict[str, str] = {}
        """Names of the given fields from which each key follows."""
        self._mini_batches = 1
        """Number of optimiser steps in a batch, by which TRL's intervals are divided."""
        self._total: int | None = None
        """Number of optimiser steps of the run, if it is known."""
        self._epoch: int | None = None
        """Number of optimiser steps in an epoch, if it is known."""

    def keys(self, source: str, rows: int | None) -> dict[str, object]:
        """Return the keys, given the model and the number of training rows (None if unknown)."""
        self._batches(rows)
        self._length()
        self._schedule()
        self._optimiser()
        self._objective()
        self._sampling(max_positions(text_settings(source)) if self.with_defaults else None)
        self._machine(source)
        self._intervals()
        self._trackers()
        return self._keys

    def _usable(self, given: Mapping[str, object]) -> Iterator[tuple[str, Any]]:
        types = get_type_hints(GrpoArguments, include_extras=True)
        for name, value in given.items():
            value = (
                value.value if isinstance(value, Enum) else os.fspath(value) if hasattr(value, "__fspath__") else value
            )
            value = value.tolist() if hasattr(value, "tolist") else value
            if name in UNSUPPORTED:
                neutral, reason = UNSUPPORTED[name]
                if value not in (None, {}, [], "", *neutral):
                    self._findings.refuse(f"{name} = {shown(value)} is not supported: {reason}")
            elif name in IGNORED:
                if value is not None and (value is not False or name in ON_ANYWAY):
                    self._findings.ignore(name, IGNORED[name], detail=name not in AFFECT_RESULT)
            elif name not in types:
                self._findings.refuse(f"{name} = {shown(value)} is not a field of GRPOConfig that is known here")
            elif (value is not None and (name, value) != ("lr_scheduler_kwargs", "")) or name in (
                "max_grad_norm",
                "max_completion_length",
            ):
                try:
                    yield name, msgspec.convert(value, types[name])
                except msgspec.ValidationError as error:
                    self._findings.refuse(f"{name} = {shown(value)} in the call: {_expected(types[name], error)}")

    def _any(self, *fields: str) -> bool:
        return not self._given.keys().isdisjoint(fields)

    def _counts(self, *fields: str) -> bool:
        return self.with_defaults or self._any(*fields)

    def _put(self, key: str, value: object, *fields: str, of_method: bool = False) -> None:
        """Set a key that follows from `fields`."""
        given = self._any(*fields)
        if not given and (not self.with_defaults or (of_method and self._recipe)):
            return
        if key not in self._own:
            self._keys[key] = value
            self.fields |= {key: ", ".join(filter(self._any, fields))} if given else {}
        elif given and self._own[key] != value:
            self._findings.ignore(next(filter(self._any, fields)), f"{key} is given as well")

    def _batches(self, rows: int | None) -> None:
        a = self.arguments
        self._put(GROUP, a.num_generations, "num_generations", of_method=True)
        if not self._counts(*BATCH):
            return
        planned = _planned_group(self._keys | dict(self._own))
        group, varying = planned.mean, planned.varying
        step = a.per_device_train_batch_size * a.gradient_accumulation_steps
        sampled = a.per_device_train_batch_size * (a.steps_per_generation or a.gradient_accumulation_steps)
        if a.generation_batch_size and a.steps_per_generation:
            self._findings.refuse("generation_batch_size and steps_per_generation exclude each other, as in TRL")
        sampled = a.generation_batch_size or sampled
        if not 0 < group < math.inf or "allocation.prompts_per_step" in self._own:
            for name in filter(self._any, BATCH):
                self._findings.ignore(name, "allocation.prompts_per_step is given as well")
            return
        if max(step, sampled) % min(step, sampled):
            self._findings.refuse(
                f"per_device_train_batch_size * gradient_accumulation_steps = {step} must divide the generation batch "
                f"of {sampled} completions, or be a multiple of it"
            )
        self._mini_batches, generations = max(1, sampled // step), max(1, step // sampled)
        sampled_prompts = max(1, round(sampled / group)) if varying else math.ceil(sampled / group)
        prompts = sampled_prompts * generations
        if self._recipe:
            self._findings.notes.append(planned.describe(prompts))
        if sampled % group and not varying:
            self._findings.notes.append(
                f"A batch of {sampled} completions is no multiple of num_generations = {group:g}, so it is rounded up "
                f"to {sampled_prompts * group:g}."
            )
        if prompts % self._mini_batches:
            self._put("learner.split_groups", True, *BATCH)
        self._keys["allocation.prompts_per_step"] = prompts
        self._put("learner.mini_batches", self._mini_batches, *BATCH)
        if "learner.max_skipped" not in self._own:  # as many groups as by default, since a batch may have only one
            usual = LearnerSection().max_skipped
            self._keys["learner.max_skipped"] = usual * math.ceil(AllocationSection().prompts_per_step / prompts)
        if rows is not None:  # TRL leaves out the last prompts of an epoch if they do not fill a batch
            self._epoch = max(1, math.ceil(rows // sampled_prompts * sampled / step))

    def _length(self) -> None:
        a = self.arguments
        budgeted = has_budget(self._own)
        if a.max_steps > 0:
            self._total = a.max_steps
        elif self._any("max_steps") and a.max_steps != -1:
            self._findings.refuse(f"max_steps = {a.max_steps} in the call: expected 1 or more, or -1")
        elif self._any("num_train_epochs") or (self.with_defaults and not budgeted):
            if self._epoch:
                self._total = math.ceil(a.num_train_epochs * self._epoch)
            else:
                self._put("run.epochs", a.num_train_epochs, "num_train_epochs")
        if self._total:
            batches = math.ceil(self._total / self._mini_batches)
            self._put("run.steps", batches, "max_steps", "num_train_epochs")
            if self._mini_batches > 1:
                self._findings.notes.append(
                    f"A batch has {self._mini_batches} optimiser steps, so the run has {batches} batches with "
                    f"{batches * self._mini_batches} steps. The progress and trainer_state count batches."
                )
        if budgeted:
            self._total = None

    def _schedule(self) -> None:
        a = self.arguments
        self._put("learner.lr", a.learning_rate, "learning_rate")
        endless = self._own.get("run.target_accuracy") and not self._any("lr_scheduler_type")
        schedule = "constant" if endless else a.lr_scheduler_type.partition("_")[0]
        self._put("learner.schedule", schedule, "lr_scheduler_type")
        self._lowest_rate()
        warmup = a.warmup_steps or a.warmup_ratio or 0
        if warmup and a.lr_scheduler_type == "constant" and self.with_defaults:
            self._findings.ignore("warmup_steps", 'as in TRL, only "constant_with_warmup" is constant and has one')
        elif warmup:
            self._put("learner.warmup_steps", self._steps(warmup) or warmup, "warmup_steps", "warmup_ratio")

    def _lowest_rate(self) -> None:
        a = self.arguments
        options = {name: value for name, value in (a.lr_scheduler_kwargs or {}).items() if value is not None}
        if options.get("num_cycles") == 1 / 2:  # the default
            del options["num_cycles"]
        floored, peak = a.lr_scheduler_type == "cosine_with_min_lr", (self._keys | dict(self._own)).get("learner.lr")
        match [*options.items()]:
            case [] if not floored or "learner.min_lr_ratio" in self._own:
                pass
            case [("min_lr_rate", int() | float() as ratio)] if floored:
                self._put("learner.min_lr_ratio", ratio, "lr_scheduler_kwargs")
            case [("min_lr", int() | float() as rate)] if floored and isinstance(peak, int | float) and peak:
                self._put("learner.min_lr_ratio", rate / peak, "lr_scheduler_kwargs")
            case _:
                expected = "either min_lr_rate, or min_lr beside a learning_rate," if floored else "none"
                self._findings.refuse(
                    f"lr_scheduler_kwargs = {shown(a.lr_scheduler_kwargs)} in the call: expected {expected} for "
                    f'lr_scheduler_type = "{a.lr_scheduler_type}"'
                )

    def _adamw(self) -> str:
        """Return the optimiser for a variant of Adam, and say how it differs."""
        a, reason = self.arguments, ""
        if a.optim in ADAMW_8BIT and a.adam_epsilon != GrpoArguments().adam_epsilon:
            reason = ", since adam_epsilon is given"
        elif a.optim in ADAMW_8BIT and not find_spec("bitsandbytes"):
            reason = ", since the extra qlora is not installed"
        elif a.optim in ADAMW_8BIT:
            if "paged" in a.optim:
                self._findings.notes.append(Detail(f'optim = "{a.optim}" gives a new run 8-bit AdamW without paging.'))
            return "adamw_8bit"
        if a.optim not in PLAIN_ADAMW:
            self._findings.notes.append(f'optim = "{a.optim}" becomes AdamW with its state in float32{reason}.')
        return "adamw"

    def _optimiser(self) -> None:
        a = self.arguments
        self._put("learner.weight_decay", a.weight_decay, "weight_decay")
        self._put("learner.max_grad_norm", a.max_grad_norm or NO_CLIPPING, "max_grad_norm")
        adam = self._adamw() if "adam" in a.optim and ":" not in a.optim else ""
        own = "torch.optim:SGD" if a.optim == "sgd" else a.optim
        if adam and a.adam_epsilon != GrpoArguments().adam_epsilon:
            self._put("learner.optimizer", "torch.optim:AdamW", "adam_epsilon")
            options = {"betas": [a.adam_beta1, a.adam_beta2], "eps": a.adam_epsilon}
            self._put("learner.optimizer_options", options, "adam_epsilon")
        elif adam or own == "muon" or ":" in own:
            self._put("learner.optimizer", adam or own, "optim")
            if self._any("adam_beta1", "adam_beta2") or ":" not in str(self._own.get("learner.optimizer", own)):
                self._put("learner.betas", [a.adam_beta1, a.adam_beta2], "adam_beta1", "adam_beta2")
        else:
            expected = 'a variant of AdamW, "sgd", "muon" or a class as module:Class'
            self._findings.refuse(f"optim = {shown(a.optim)} in the call: expected {expected}")

    def _objective(self) -> None:
        a, method = self.arguments, {"of_method": True}
        self._put("run.recipe", "grpo", **method)
        advantage = "grpo" if a.scale_rewards in (True, "group") else "dr_grpo"
        self._put("learner.advantage", advantage, "scale_rewards", **method)
        own_options = any(key.startswith("learner.advantage_options") for key in self._own)
        if self._keys.get("learner.advantage") == "grpo" and not own_options:
            self._put("learner.advantage_options", {"epsilon": STD_EPSILON}, **method)
        self._put("learner.aggregate", AGGREGATES.get(a.loss_type, "token_mean"), "loss_type", **method)
        loss, options = "ppo_clip", dict[str, Any](low=a.epsilon, high=a.epsilon_high or a.epsilon)
        if a.importance_sampling_level == "sequence":
            loss = "gspo"
        if a.loss_type == "cispo":
            level = {"level": "sequence"} if loss == "gspo" else {}
            loss, options = "cispo", {"cap": a.epsilon_high or 5.0, **level}
        if a.delta and loss == "ppo_clip":
            options["dual"] = a.delta
            if 1 < a.delta < 1 + options["high"]:  # in TRL's formula, the two bounds then change places
                options |= {"high": a.delta - 1, "dual": 1 + options["high"]}
        elif a.delta:
            self._findings.ignore("delta", f"the loss {loss} has no dual clip")
        of_loss = ("loss_type", "importance_sampling_level", "epsilon", "epsilon_high", "delta")
        self._put("learner.loss", loss, *of_loss, **method)
        if self._own.get("learner.loss", loss) == loss:
            self._put("learner.loss_options", options, *of_loss, **method)
        self._put("learner.kl_coefficient", a.beta, "beta", **method)
        if a.beta or self._own.get("learner.kl_coefficient"):  # the gradient of k3 times the ratio is that of k2
            estimator = "k2" if a.use_bias_correction_kl else "k3"
            self._put("learner.kl_estimator", estimator, "beta", "use_bias_correction_kl", **method)
        self._put("learner.entropy_bonus", a.entropy_coef, "entropy_coef")
        self._put("learner.mask_truncated", a.mask_truncated_completions, "mask_truncated_completions")
        if "verifier.overlong.mode" not in self._recipe:
            self._put("verifier.overlong.mode", "score")

    def _sampling(self, context: int | None) -> None:
        a = self.arguments
        self._put("run.seed", a.seed, "seed")
        self._put("sampling.temperature", a.temperature, "temperature")
        for name, value, off in (("top_p", a.top_p, 1), ("top_k", a.top_k, -1), ("min_p", a.min_p, None)):
            if value not in (off, getattr(SamplingSection(), name)):
                self._put(f"sampling.{name}", value, name)
        for key, setting in stop_keys(a.generation_kwargs or {}, self._findings).items():
            self._put(key, setting, "generation_kwargs")
        if length := a.max_completion_length:
            fits = length if self._any("max_completion_length") or not context else min(length, context // 2)
            self._put("sampling.max_tokens", fits, "max_completion_length")
            if fits < length and "sampling.max_tokens" in self._keys:
                self._findings.notes.append(f"Completions have up to {fits} tokens, half of the model's context.")
        elif length == 0:
            self._findings.refuse("max_completion_length = 0 in the call: expected 1 or more")
        elif "sampling.max_tokens" not in self._own:
            self._findings.ignore("max_completion_length = None", "completions need a limit, so the run chooses one")
        for key, name in (
            ("data.max_prompt_tokens", "max_prompt_length"),
            ("data.chat_template_kwargs", "chat_template_kwargs"),
            ("environment.max_tool_calling_iterations", "max_tool_calling_iterations"),
            ("eval.samples", "num_generations_eval"),
        ):
            if self._any(name):
                self._put(key, self._given[name], name)
        self._put("data.duplicates", "keep")

    def _precision(self, source: str, loaded_in: set[str]) -> None:
        """`bf16` and `fp16` decide, and else the type in which the script would load the model."""
        a = self.arguments
        if a.bf16 and a.fp16:
            self._findings.refuse("bf16 = True and fp16 = True exclude each other, as in TRL")
        elif a.bf16 or ("bfloat16" in loaded_in and not a.fp16):
            self._put("model.dtype", "bfloat16", "bf16", "model_init_kwargs")
        elif not (a.fp16 or "float16" in loaded_in):
            if a.bf16 is not None:
                self._put("model.dtype", "float32", "bf16")
        elif runs_in_float16(source):
            self._put("model.dtype", "float16", "fp16", "model_init_kwargs")
        else:
            self._findings.ignore("fp16" if a.fp16 else "model_init_kwargs.dtype", "this model overflows in float16")

    def _machine(self, source: str) -> None:
        a, loading = self.arguments, dict(self.arguments.model_init_kwargs or {})
        loading.pop("quantization_config", None)
        loaded_in = {str(loading.pop(name, "")).removeprefix("torch.") for name in ("dtype", "torch_dtype")}
        self._precision(source, loaded_in)
        if revision := loading.pop("revision", None):
            self._put("model.revision", revision, "model_init_kwargs")
        for name in (name for name, value in loading.items() if value is not None):
            self._findings.ignore(f"model_init_kwargs.{name}", "the run loads the model as [model] and [learner] say")
        for section in ("learner", "producer") if a.use_cpu else ():
            self._put(f"{section}.device", "cpu", "use_cpu")
        if self._any("use_vllm"):
            self._put("producer.engine", "vllm" if a.use_vllm else "transformers", "use_vllm")
        if a.gradient_checkpointing is not None:
            self._put("learner.gradient_checkpointing", a.gradient_checkpointing, "gradient_checkpointing")
        self._put("learner.compile", a.torch_compile, "torch_compile")

    def _intervals(self) -> None:
        a = self.arguments
        eval_steps = a.eval_steps or (self._logging_steps if a.eval_strategy == "steps" else None)
        for key, name, strategy, interval in (
            ("eval.every_steps", "eval", a.eval_strategy, eval_steps),
            ("learner.checkpoint_every", "save", a.save_strategy, a.save_steps if self._any("save_steps") else None),
        ):
            fields = (f"{name}_steps", f"{name}_strategy")
            steps = self._epoch if strategy == "epoch" else self._steps(interval or 0)
            if steps:
                self._put(key, math.ceil(steps / self._mini_batches), *fields)
            elif (name, strategy) == ("eval", "no") and not interval and not self._own.get("run.target_accuracy"):
                self._put(key, 0, *fields)
            elif interval or strategy not in ("steps", "no") or (name, strategy) == ("save", "no"):
                self._findings.ignore(next(filter(self._any, fields)), f"{key} is set as if it were not given")
        self._retention()

    def _retention(self) -> None:
        """Keep the checkpoints that TRL would keep: without a limit, all that it saves."""
        a, fields = self.arguments, ("save_total_limit", "save_steps", "save_strategy")
        limit = max(a.save_total_limit or 0, 0)
        if limit:
            self._put("learner.keep_checkpoints", max(2, limit), "save_total_limit")
        regular = a.save_strategy in ("steps", "epoch") or limit == 2  # without keep_every, 2 leaves only the last
        if limit == 1 or not regular or "learner.keep_checkpoints" in self._own:
            return
        steps = self._epoch if a.save_strategy == "epoch" else self._steps(a.save_steps)
        if not limit:
            self._put("learner.keep_checkpoints", 0, *fields)
        if steps:
            self._put("learner.keep_every", math.ceil(steps / self._mini_batches), *fields)

    def _steps(self, interval: float) -> int | None:
        """Return the number of optimiser steps in an `Interval`, or None if it is a share of an unknown number."""
        return int(interval) if interval >= 1 else self._total and math.ceil(interval * self._total)

    def _trackers(self) -> None:
        given, known = self.arguments.report_to or [], get_args(TrackerName)
        names = [given] if isinstance(given, str) else given
        wanted = [name for name in known if name in names or ("all" in names and find_spec(name))]
        for name in (name for name in names if name not in (*known, "none", "all")):
            self._findings.ignore(f"report_to = {shown(name)}", f"the trackers are {', '.join(known)}")
        self._put("metrics.trackers", wanted, "report_to")


def _expected(kind: object, error: msgspec.ValidationError) -> str:
    choices = [one for part in (kind, *get_args(kind)) for one in get_args(part) if isinstance(one, str)]
    return f"expected {' or '.join(map(shown, choices))}" if choices else str(error)[0].lower() + str(error)[1:]


def has_budget(keys: Mapping[str, object]) -> bool:
    """Return whether one of the keys says when the run ends."""
    return any(keys.get(f"run.{key}") for key in ("steps", *BUDGETS))


def stop_keys(kwargs: Mapping[str, object], findings: Findings) -> dict[str, object]:
    """Return the keys for the stop strings, and refuse all other entries. Rewards see the stop string by default, since
    TRL decodes the sampled tokens for them."""
    given = {name: value for name, value in kwargs.items() if value is not None}
    # transformers needs a tokenizer beside stop_strings.
    if others := {name: value for name, value in given.items() if name not in (*STOPS, INCLUDE, "tokenizer")}:
        findings.refuse(
            f"generation_kwargs = {shown(others)} is not supported: expected only {', '.join(STOPS)} or {INCLUDE}; "
            "temperature, top_p, top_k, min_p and max_completion_length are fields of their own"
        )
    values = [given.get(name, ()) for name in STOPS]
    stops = [stop for value in values for stop in (value if isinstance(value, list | tuple) else [value])]
    keys: dict[str, object] = {"sampling.stop": stops} if stops else {}
    return keys | ({"sampling.include_stop": given.get(INCLUDE, True)} if stops or INCLUDE in given else {})


class GroupOfCall(NamedTuple):
    """The groups into which TRL's batch of completions is divided."""

    mean: float
    """Expected number of rollouts of a prompt; 0 if a key is invalid."""
    varying: bool
    """Whether a variance target decides the sizes."""
    of_recipe: float | None = None
    """The recipe's own group size, if the call replaces it."""

    def describe(self, prompts: int) -> str:
        about = "about " if self.varying else ""
        text = f"Batches plan for {about}{prompts * self.mean:.0f} completions, in groups of {about}{self.mean:.3g}."
        if self.of_recipe:
            text += f" rollouts_per_prompt={self.of_recipe:g} gives the recipe's own groups."
        return text


def _stated_group(args: object, own: Mapping[str, object]) -> dict[str, object]:
    """Return `num_generations` of a `GRPOConfig`, unless `own` keys overrule it. The object cannot tell a given 8 from
    its default, so its value always counts as given."""
    size, most = getattr(args, "num_generations", None), own.get("allocation.max_rollouts")
    if not isinstance(size, int) or GROUP in own or (isinstance(most, int) and most < size):
        return {}
    return {"num_generations": size}


def _planned_group(given: Mapping[str, Any]) -> GroupOfCall:
    """Return the groups of a run with these keys, whose values need not be valid."""
    recipe = recipe_keys(dotted(nested(given)))
    keys = {**PLAIN, **recipe, **given}
    names = ("rollouts_per_prompt", "min_rollouts", "variance_target")
    sizes = {name: keys[key] for name in names if (key := f"allocation.{name}") in keys}
    try:
        allocation = msgspec.convert(msgspec.to_builtins(sizes, enc_hook=float), AllocationSection)
    except (TypeError, ValueError):
        return GroupOfCall(0, False)
    size = allocation.rollouts_per_prompt
    of_recipe = None if recipe.get(GROUP) == size else recipe.get(GROUP)
    return GroupOfCall(allocation.usual_group, bool(allocation.variance_target), of_recipe)
