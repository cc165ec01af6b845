"""The ways in which a run differs from TRL's. A call logs those that apply to it, and docs/trl.md lists all."""

from __future__ import annotations

from collections.abc import Mapping

from gvm_stream.api.staging import WRITTEN
from gvm_stream.config import Config
from gvm_stream.config.trl_fields import GrpoArguments
from gvm_stream.config.verifier import used_kinds
from gvm_stream.config.wording import Detail
from gvm_stream.models.files import holder_of, read_settings, text_settings
from gvm_stream.models.tokens import end_of_turn, end_token_ids, framing_tokens, load_tokenizer
from gvm_stream.tasks.data.judged_groups import always_whole_groups
from gvm_stream.verify.reward_function import function_forms

NOTES = {
    "lag": "Rollouts may be max_lag batches old, and their ratio has a dual clip; max_lag=0 is on-policy.",
    "carry_over": Detail("A group with a long response may join a later batch, unless allocation.carry_over is false."),
    "functions": Detail("Reward functions run in other processes, and see at most one group per call."),
    "group_sizes": "Groups may have other sizes than num_generations.",
    "unscored": Detail("A completion for which all rewards are None does not count in the mean of the loss."),
    "skipped": "A step without any advantage is skipped, KL penalty and entropy bonus included.",
    "held_out": "Without eval_dataset, a share of the rows is held out.",
    "not_finite": "NaN and infinity in a column may reach rewards as None.",
    "framing": "A prompt that is a text gets no second BOS token, and no end token.",
    "ends": "A response also stops at the end tokens of config.json and of the chat template.",
    "tags": "Rewards see special tokens such as </think>, which TRL removes.",
    "generation_config": "Of the model's generation_config, only the end tokens count.",
    "truncation": Detail(
        "Log-probs are normalised over the tokens that top_p, top_k and min_p keep, as in TRL with vLLM."
    ),
    "sampler": "min_p is applied before top_k and top_p, and top_k is 256 unless it is given.",
    "warmup": Detail("The warm-up begins at its first increment, not at 0."),
    "decay": Detail("Embeddings have no weight decay."),
    "token_mean": "The mean over tokens is taken over the whole batch, not over each of its parts.",
    "entropy": "The entropy bonus is averaged like the loss, not over the tokens of each pass.",
    "reference": "The KL penalty refers to the model as it is passed, not to the files that it was loaded from.",
    "dropout": "Dropout is off.",
    "router": "A mixture of experts gets no load-balancing loss.",
    "unsaved": "Settings of loaded objects that transformers does not save and load again are lost.",
    "code": "Hooks, replaced methods and own classes of a loaded model are not used.",
    "environments": "Only reward functions that name environments get it, with one rollout per call.",
    "instances": Detail("Environments run side by side in another process, each in its own thread."),
    "results": "Tools are called in the model's order, and an episode whose results do not fit is truncated.",
    "cut_calls": Detail("The tool calls of a turn that is cut off may be parsed differently, and are not made."),
}
"""`python -m benchmarks.quality.against_trl` fails on a difference that no note of the call covers."""
OF_SAMPLER = (
    *("suppress_tokens", "begin_suppress_tokens", "bad_words_ids", "sequence_bias", "no_repeat_ngram_size", "min_p"),
    *("min_length", "min_new_tokens", "forced_eos_token_id", "stop_strings", "epsilon_cutoff", "eta_cutoff"),
)
"""Fields of a generation_config that TRL's own do not replace."""


def differences(config: Config, fields: GrpoArguments) -> list[str]:
    """Return the notes on how a run differs from TRL's. Those about loaded objects are made where these are read."""
    applies = {**_of_rewards(config, fields), **_of_training(config, fields), **_of_model(config)}
    regularised = config.learner.kl_coefficient or config.learner.entropy_bonus
    notes = NOTES if regularised else NOTES | {"skipped": Detail(NOTES["skipped"])}
    return [type(note)(f"Unlike in TRL: {note}") for name, note in notes.items() if applies.get(name)]


def _of_rewards(config: Config, fields: GrpoArguments) -> Mapping[str, object]:
    functions = "python" in used_kinds(config.verifier)
    whole = config.verifier.group is True or always_whole_groups(config)
    fixed = whole and config.allocation.policy == "uniform" and config.eval_samples() == fields.num_generations
    return {
        "functions": functions,
        "unscored": functions,
        "group_sizes": functions and function_forms(config.verifier).take_lists and not fixed,
        "held_out": config.data.heldout_share and not (config.data.heldout or config.data.heldout_sets),
    }


def _of_training(config: Config, fields: GrpoArguments) -> Mapping[str, object]:
    learner, passes = config.learner, fields.gradient_accumulation_steps
    sampled = fields.steps_per_generation or (fields.generation_batch_size or 0) / fields.per_device_train_batch_size
    divided, by_tokens = max(passes, sampled) > 1, learner.aggregate == "token_mean"
    return {
        "lag": config.allocation.max_lag,
        "carry_over": config.allocation.carry_over,
        "skipped": True,
        "truncation": config.sampling.truncates,
        "sampler": config.sampling.truncates and (fields.min_p or not fields.top_k),
        "warmup": learner.warmup_steps,
        "decay": learner.weight_decay and not learner.lora_rank,
        "token_mean": by_tokens and (divided if fields.loss_type == "bnpo" else 0 < sampled < passes),
        "entropy": learner.entropy_bonus and (divided or not by_tokens),
        "reference": learner.kl_coefficient and not learner.lora_rank and WRITTEN.search(config.model.path),
    }


def _of_model(config: Config) -> Mapping[str, object]:
    source, raw = config.model.source, config.data.format == "raw"
    tokenizer, settings = load_tokenizer(source, chat_template=config.data.chat_template), text_settings(source)
    generation = read_settings(holder_of(source, "generation_config.json"), "generation_config.json") or settings
    named, ends = generation.get("eos_token_id"), end_token_ids(tokenizer, source)
    turn_end = None if raw else end_of_turn(tokenizer, {})
    special = {number for number, token in tokenizer.added_tokens_decoder.items() if token.special}
    return {
        "framing": raw and tokenizer.num_special_tokens_to_add(),
        "ends": {*ends} - {*(named if isinstance(named, list) else [named]), tokenizer.eos_token_id, turn_end},
        "tags": special - framing_tokens(tokenizer, ends),
        "generation_config": any(map(generation.get, OF_SAMPLER)),
        "dropout": any(
            value for key, value in settings.items() if key.endswith(("dropout", "pdrop")) and "classifier" not in key
        ),
        "router": settings.get("router_aux_loss_coef"),
    }
