"""The keys of the [learner] section with their defaults, bounds and meanings."""

from __future__ import annotations

import os
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from gvm_stream.estimators import KlEstimator as KlEstimator
from gvm_stream.models.files import with_revision

Aggregate = Literal["seq_sum", "seq_mean", "seq_const", "token_mean", "delta_l"]
DEVICE = r"^(auto|cpu|cuda(:\d+)?)$"
MUON_FACTOR = 10
"""Rate of Muon over that of AdamW at which their updates are about equally large, at a hidden size of thousands."""


def available_device() -> str:
    """Return what the device `auto` stands for here. torch, whose import takes seconds, is asked only if there is a
    driver: that of NVIDIA, of AMD, or of Windows for Linux."""
    if not any(map(os.path.exists, ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg"))):
        return "cpu"
    import torch

    return "cuda" if torch.cuda.device_count() else "cpu"


class LearnerSection(msgspec.Struct, frozen=True, dict=True, kw_only=True, forbid_unknown_fields=True):
    advantage: str = "allocated"
    """How the advantage of a rollout is computed: allocated (with the coefficients of the allocator), posterior, rloo,
    raft, grpo, dr_grpo, opo, opob, otb, shrunken, order_stat, bnpo, reinforce_pp, dypo, poise, remax, brpo (the last
    two need extra answers to every prompt), or a class of your own as module:Class."""
    advantage_options: dict[str, Any] = {}
    """Hyper-parameters of the advantage. raft: failed, the strength with which failed rollouts are pushed down; grpo:
    mixed_only, to train only on groups with a success and a failure; allocated: failed; posterior: failed, threshold,
    graded, replay; order_stat: size, top; opob and otb: cap; dypo: share, beta; poise: decay, penalty; brpo: budgets,
    prior (linear, uniform, base), samples, text, answer_tokens."""
    loss: str = "ppo_clip"
    """Loss term of each token: pg, ppo_clip (RAFT++ with advantage raft), cispo, gspo, holder, gvpo, delightful, r2vpo,
    rspo (for mixtures of experts), or a class of your own as module:Class. With learner.teacher: distill,
    distill_top_k, pg_top_k."""
    loss_options: dict[str, Any] = {}
    """Hyper-parameters of the loss. Those left out have their published values. pg: weights (token, sequence, mask,
    none), cap, low, high; ppo_clip: low, high, dual; cispo: cap; gspo: low, high; holder: power, low, high; gvpo: beta;
    delightful: temperature; r2vpo: penalty; distill: baseline, cap, reward; distill_top_k: rest; pg_top_k: cap; rspo:
    clip, floor."""
    teacher: str = ""
    """Teacher for on-policy distillation: the checkpoint folder or hub name of a model, which the learner loads, or the
    URL of a `vllm serve` process, http://HOST:PORT. It must have the same tokenizer. If the server wants an API key,
    the environment variable VLLM_API_KEY of the learner must hold it."""
    teacher_revision: str = ""
    """Commit, tag or branch of a teacher on the hub."""
    teacher_top_k: Annotated[int, Meta(ge=1)] = 16
    """Number of likeliest tokens at each place for which the teacher gives log-probs. A server allows 20, unless it was
    started with --max-logprobs."""
    demonstrations: str = "none"
    """How worked solutions (`data.solution_column`) are trained on: none, hapo (as a rollout of prompts without
    success, while they are hard), dypo (supervised, for prompts without success), egspo (supervised at first, then
    reinforcement mainly where the entropy is high), or a class of your own as module:Class."""
    demonstrations_options: dict[str, Any] = {}
    """Hyper-parameters of the demonstrations. hapo: rate, successes; dypo: strength; egspo: warm_up, share, damping."""
    aggregate: Aggregate = "seq_sum"
    """How the token terms are combined. seq_sum: their sum per rollout (unbiased); seq_mean: their mean per rollout;
    seq_const: their sum per rollout, divided by sampling.max_tokens; token_mean: their mean over all tokens; delta_l:
    weighted by lengths to the power -delta_l_power."""
    mask_truncated: bool = False
    """Leave truncated responses out of the loss (overlong filtering of DAPO). Their rewards still count in the baseline
    of their group."""
    delta_l_power: Annotated[float, Meta(ge=0)] = 1.0
    """Exponent of the aggregate `delta_l`. The published values are 1 and 0.75."""
    kl_coefficient: Annotated[float, Meta(ge=0)] = 0.0
    """Weight of the KL divergence from the start model, which is added to the loss token by token and aggregated in the
    same way. A frozen copy of the start model is kept for this. 0 means no KL term."""
    kl_estimator: KlEstimator = "k2"
    """Estimator of the KL term, which decides what its gradient is of. k1: KL(policy || start) of whole responses, with
    much noise; k2: the same of each token, given those before it; k3: KL(start || policy) of each token, as in GRPO."""
    entropy_bonus: Annotated[float, Meta(ge=0)] = 0.0
    """Weight of the policy's entropy at every token, which is subtracted from the loss. 0 means no bonus."""
    mini_batches: Annotated[int, Meta(ge=1)] = 4
    """Number of optimiser steps per batch. Each step uses the same number of prompts, drawn at random unless some share
    long prefixes. The more steps, the lower the learning rates should be."""
    merge_mini_batches: bool = True
    """Make fewer optimiser steps than `mini_batches` if the lag would otherwise lower a measured learning rate, or if
    computing the prompts' common prefix in more than two would add over a tenth to the batch's tokens. The default is
    false if you set lr or mini_batches."""
    split_groups: bool = False
    """Deal single rollouts to the mini-batches, as TRL does, and not whole groups. A batch can then have more optimiser
    steps than prompts."""
    optimizer: Annotated[str, Meta(pattern="^(adamw|adamw_8bit|muon|.+:.+)$")] = "adamw"
    """`adamw` for all weights; `adamw_8bit`: the same with the moments of matrices in 8 bits, which needs the extra
    `qlora`; `muon`: Muon for the matrices of the layers and AdamW for all other weights; or a subclass of
    torch.optim.Optimizer as module:Class."""
    optimizer_options: dict[str, Any] = {}
    """Further arguments of an optimiser that is given as module:Class. Its learning rate and weight decay are lr and
    weight_decay."""
    lr: Annotated[float, Meta(gt=0)] | Literal["auto"] = "auto"
    """Learning rate of AdamW, or of the optimiser given as module:Class. auto: the learner measures it, from how far
    its updates move the policy."""
    muon_lr: Annotated[float, Meta(gt=0)] = 1e-4
    """Learning rate of Muon. With lr = "auto", it is ten times the measured rate."""
    muon_momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.95
    """Momentum of Muon."""
    lora_rank: Annotated[int, Meta(ge=0)] = 0
    """Rank of a LoRA adapter, which is trained instead of the weights and takes a fraction of their memory. It needs
    the extra `lora` and about ten times the learning rate. 0: all weights are trained."""
    lora_alpha: Annotated[float, Meta(gt=0)] = 32.0
    """Strength of the adapter: its product is scaled by lora_alpha / lora_rank."""
    lora_targets: tuple[str, ...] = ()
    """Names of the layers with an adapter, such as q_proj, experts or lm_head. Empty: all linear layers and experts of
    the text model, but not the lm_head."""
    train_vision_encoder: bool = False
    """With `data.images`, train the vision encoder and its projector, too; with LoRA, by adapters."""
    average: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """Decay of the moving average of the weights at every optimiser step, for example 0.98. With an average,
    checkpoints and the last evaluation use the averaged weights. 0 means no average."""
    bema: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Use a bias-corrected moving average of the weights (BEMA) in the place of `average`. The part of the newest
    weights in it is (10 + step) to the power -bema (published: 0.5). 0 means no such average."""
    bema_correction: Annotated[float, Meta(gt=0)] = 0.2
    """The change of the weights since the start is added to the moving average, times (10 + step) to the power
    -bema_correction. The larger the power, the smaller the correction."""
    betas: tuple[float, float] = (0.9, 0.95)
    """Betas of AdamW."""
    weight_decay: Annotated[float, Meta(ge=0)] = 0.0
    """Weight decay of AdamW. It does not apply to norms, biases and embeddings."""
    warmup_steps: Annotated[int, Meta(ge=0)] | Annotated[float, Meta(gt=0, lt=1)] = 0
    """Number of optimiser steps of linear warm-up, or below 1 their share of the run."""
    schedule: Literal["constant", "linear", "cosine"] = "linear"
    """Learning rate after the warm-up: constant, or a line or half a cosine that reaches min_lr_ratio at the end of the
    run. Under a budget, that end is estimated again for every batch. The default is constant if you set lr, or if the
    run has no end."""
    min_lr_ratio: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Share of the learning rate at which a linear or cosine schedule ends."""
    ess_scaling: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Scale the learning rate by min(1, E / this)^(1/2), where E is the effective sample size of the rollouts'
    importance weights over their number (VCPO; published: 1). 0 means no scaling."""
    snr_scaling: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Scale the learning rate by min(1, S / this), where S is the part of the gradient's expected squared norm that is
    not noise (after OBLR-PO). It is measured every `measure_every` batches. 0 means no scaling."""
    gradient_agreement: Annotated[float, Meta(ge=0, le=2)] = 0.0
    """Largest cosine distance between the gradient of some prompts and that of those before them in the same step (GAF;
    published: 0.97). Prompts beyond it are left out of the step. 0: none are."""
    publish_every: Annotated[int, Meta(ge=1)] = 1
    """Number of batches between the weights that are sent to producers. It is at most allocation.max_lag + 1, because
    the rollouts would be too old otherwise."""
    max_logprob_mismatch: Annotated[float, Meta(gt=0)] = 1.0
    """Largest mean difference, in nats per token, between the learner's log-probs of a batch and those at sampling. A
    batch above it is skipped. Off-policy rollouts get it once more for each batch of lag, plus twice the measured drift
    of the policy. In 16 bits, the default rises to three times the model's measured rounding if that is more."""
    energies: Literal["off", "lm_head"] = "off"
    """Source of the squared gradient norms that the allocator uses. `off`: the producers' estimate from log-probs;
    `lm_head`: the learner's measurement on the rollouts that it trains on."""
    measure_every: Annotated[int, Meta(ge=0)] = 10
    """Number of batches between measurements of the gradient's noise. It also sets the share of the run's time for
    measuring the sampling variance, which is 0.3 divided by it. 0 turns both off."""
    max_grad_norm: Annotated[float, Meta(gt=0)] | Literal["auto"] = "auto"
    """Gradient norm above which gradients are clipped. auto: five times the median norm of the last 50 updates, or of
    those on the same outcomes if that is higher, so that only outliers are clipped. The reported norm is that before
    clipping."""
    micro_batch_tokens: Annotated[int, Meta(ge=1)] = 8192
    """Largest number of tokens that one forward and backward pass computes: padding counts, and a shared prefix counts
    once. A longer sample has a pass of its own."""
    gradient_checkpointing: bool = False
    """Recompute the activations of layers instead of keeping them: a third more computation for far less memory."""
    recompute_above_tokens: Annotated[int, Meta(ge=0)] = 0
    """A pass of more tokens recomputes just enough layers to keep no more activations than a pass of this many.
    gradient_checkpointing recomputes all layers of all passes. 0: no limit."""
    attention: Literal["auto", "sdpa", "eager", "flex_attention", "flash_attention_2", "flash_attention_3"] = "auto"
    """Kernel of transformers for attention. auto: sdpa, or eager where the model needs it. On a GPU, flex_attention and
    flash attention (a package of its own) need no dense mask for sliding windows. With flash attention, there are no
    prefix trees."""
    prefix_trees: bool = True
    """Compute the shared prefixes of responses once, where that is faster."""
    compile: bool = False
    """Compile the decoder layers with torch.compile. It needs a compiler, and starts slowly. `init` and `train`
    choose it for long runs on a GPU."""
    offload_activations: bool = False
    """Keep the inputs of the layers in main memory. It needs gradient_checkpointing."""
    offload_state: bool = False
    """Keep weights, gradients and the optimiser in main memory, and make its steps on the CPU. It has no effect on a
    learner without a GPU."""
    ranks: Annotated[int, Meta(ge=0, le=64)] = 0
    """Number of processes of the learner on its machine, one for each GPU. 0: what torchrun has started, or as many
    GPUs as it needs; under `gvm-stream run` also those that no producer has."""
    reduce_gradients: Literal["auto", "step", "pass"] = "auto"
    """When several ranks add up their gradients: after every pass, or once a step, for which each keeps 4 bytes a
    trained parameter. auto: once a step with LoRA, and on GPUs that have room for it."""
    device: Annotated[str, Meta(pattern=DEVICE)] = "auto"
    """torch device of the learner. auto: a GPU if there is one."""
    threads: Annotated[int, Meta(ge=1)] = 1
    """Number of torch threads of the learner on a CPU, or with offload_state."""
    checkpoint_every: Annotated[int, Meta(ge=1)] = 50
    """Number of batches between checkpoints. One more is saved at the end."""
    checkpoint_s: Annotated[float, Meta(ge=0)] = 1500.0
    """Longest time between checkpoints, in seconds: one is saved if the next batch would end later. 0: only
    checkpoint_every counts."""
    weights_dir: str = ""
    """Folder on the learner's host below which weights are published while the run lasts. auto: shared memory if it has
    room, or else the folder for temporary files if run.dir is a mounted drive. Empty: run.dir."""
    keep_checkpoints: Annotated[int, Meta(ge=0)] = 2
    """Number of newest checkpoints that are kept: at least 2, in case the last one is damaged, or 0 for all. With 2 and
    no keep_every, the older one is deleted when the run has finished. The best model is kept beside them. Checkpoints
    that were saved to stay before a resume count only if this key is given."""
    keep_every: Annotated[int, Meta(ge=0)] = 0
    """Batches between the checkpoints that keep_checkpoints counts, beside the last one of the run. Others are deleted
    once there are two newer ones. 0: all count."""
    max_skipped: Annotated[int, Meta(ge=1)] = 20
    """Number of batches in a row without a usable gradient after which training stops: as finished if the model has
    learned all that it can, or else with an error that gives the reason."""

    @property
    def base_lr(self) -> float:
        """The rate with which optimisers are created, and of which each step takes a multiple."""
        return 1e-6 if self.lr == "auto" else self.lr

    @property
    def base_muon_lr(self) -> float:
        return MUON_FACTOR * self.base_lr if self.lr == "auto" else self.muon_lr

    @property
    def teacher_source(self) -> str:
        """The teacher with its revision, as the functions that load it take it."""
        return with_revision(self.teacher, self.teacher_revision)

    @property
    def further_models(self) -> dict[str, str]:
        """The sources of the models that training uses beside the policy, by their roles."""
        return {"teacher": self.teacher_source} if self.teacher else {}
