"""Decides on what a recipe leaves open: the batch size and the learning rate."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import Config
from gvm_stream.runner.setup.batch_and_lag import decide_pipeline
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.gpu_settings import fit_to_gpus
from gvm_stream.runner.setup.split import decide_share


def decide_training(
    draft: Draft,
    checksums: Collection[int],
    *,
    tiny: bool,
    gpu: bool,
    cards: Sequence[Gpu] = (),
    rows: int = 0,
) -> None:
    """Decide how to learn from the training prompts, each given by its `heldout_split.checksum`. `rows` is
    their number with the duplicates that the run keeps."""
    heldout = decide_share(draft, checksums)
    config, train = draft.config(), (len(checksums) - heldout) * (rows or len(checksums)) // len(checksums)
    group = config.allocation.rollouts_per_prompt
    prompts = max(1, min(int((256 if gpu else 64) // group), train))
    rollouts = prompts * config.allocation.usual_group
    about = "about " if config.allocation.has_target else ""
    draft.decide("allocation.prompts_per_step", prompts, f"the size of a batch: {about}{rollouts:g} rollouts")
    draft.decide("allocation.max_lag", 1, "the next batch is sampled while the learner trains")
    if not gpu:
        draft.decide("producer.slots", 64, "responses at the same time; more would delay the first batch on a CPU")
    if not (gpu or tiny) and config.producer.engine == "transformers" and draft.given("allocation.max_lag"):
        draft.decide("producer.kv_policy", "keep", "on a CPU, a recomputed token costs half as much as a new one")
    prompts = int(str(draft.given("allocation.prompts_per_step")))
    if train < prompts or train == len(checksums) == 1:
        draft.notes.append(
            f"A batch takes each row at most once, so it has only {train} x {group:g} rollouts. For more, repeat the "
            'rows with data.duplicates = "keep", or raise allocation.rollouts_per_prompt.'
        )
    tokens = max(16384 if gpu else 2048, sharing_tokens(config))
    draft.decide("learner.micro_batch_tokens", tokens, "halved if the learner runs out of memory")
    if cards:
        decide_pipeline(draft, cards, train)
        fit_to_gpus(draft, cards)
    if draft.config().learner.lr == "auto":
        draft.decide("learner.lr", "auto", "the learner measures it, from how far its first updates move the policy")


def sharing_tokens(config: Config) -> int:
    """Return the size of a pass in which several responses share the longest prompt."""
    prompt, group = config.data.max_prompt_tokens, math.ceil(config.allocation.rollouts_per_prompt)
    return prompt + min(prompt, group * config.sampling.max_tokens)
