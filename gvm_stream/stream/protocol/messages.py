"""The messages between the allocator and its peers, as typed and tagged MessagePack structs.

All peers talk to the allocator's ROUTER socket from a DEALER socket. Token ids and log-probs are sent as raw
little-endian int32 and float32 bytes. `PROTOCOL` changes whenever peers of two versions could misread each other; the
allocator refuses a hello with another number. Messages that the spool stores only gain fields with defaults.
"""

from __future__ import annotations

import math
from typing import Literal

import msgspec

from gvm_stream.allocator.monitoring.census import Census
from gvm_stream.allocator.types import Cancelled, Failed, Scored, Unscorable
from gvm_stream.common.reward_signal import RewardScale, is_success

PROTOCOL = 5
MAX_ANSWER_CHARACTERS = 80

Role = Literal["producer", "learner", "observer"]


class Message(msgspec.Struct, frozen=True, kw_only=True):
    pass


# --- any peer -> allocator ---------------------------------------------------------------------------------------


class RunIdentity(Message, frozen=True, kw_only=True):
    """What a process knows of the run that it belongs to (`membership`)."""

    host: str
    folder: str
    """Its `run.dir`, as an absolute path."""
    settings: dict[str, str]
    """Values of the keys that distinguish experiments."""
    stored_id: str = ""
    """Id of the run whose allocator has used that folder; empty if none has."""
    joined_id: str = ""
    """Id of the run that this process has joined before, or that its checkpoints are of."""
    reward_code: str = ""
    """Checksum of the run's reward at the time when this process joined."""


class Hello(Message, tag="hello", frozen=True, kw_only=True):
    """First message of a process. Every start of a process has a greater `epoch`; messages of older ones are
    dropped."""

    protocol: int
    role: Role
    name: str
    epoch: int
    agreed: dict[str, str]
    """Configuration values that must be the same in all processes (`shared_config.shared_config_of`)."""
    checkpoints: tuple[int, ...] = ()
    """Learner: for each complete checkpoint that it could start from, the number of batches trained on before it."""
    step: int | None = None
    """Learner: number of batches that the model in its memory was trained on; None if it has yet to load a model."""
    in_hand: dict[int, int] = {}
    """Producer: maps the rollout id of every item in flight to its attempt."""
    run: RunIdentity | None = None
    """None from observers."""


class Goodbye(Message, tag="goodbye", frozen=True, kw_only=True):
    """The peer ends in order. A producer returns every item before it says goodbye."""

    reason: str
    failed: bool = False
    """True if the peer ends because of an error that a restart would only repeat. The run then ends, too."""
    generated_tokens: int = 0
    """Producer: number of tokens that its engine has generated."""


class EngineTime(Message, frozen=True, kw_only=True):
    """Working time of a producer's engine since it was started, in seconds, and the tokens that it was for."""

    prefill_seconds: float = 0.0
    prefilled_tokens: int = 0
    """Number of prompt tokens that were not in the prefix cache; 0 if the engine does not say."""
    decode_seconds: float = 0.0
    generated_tokens: int = 0
    update_seconds: float = 0.0
    """Time of weight updates."""
    shared_tokens: int = 0
    """Number of the generated tokens that were sampled from the forward pass of another rollout."""

    def __add__(self, other: EngineTime) -> EngineTime:
        return EngineTime(**{name: getattr(self, name) + getattr(other, name) for name in self.__struct_fields__})


class EpisodeTime(Message, frozen=True, kw_only=True):
    """Time that a producer's episodes have spent outside its engine since it was started, in seconds."""

    episodes: int = 0
    wait_seconds: float = 0.0
    """Time of waiting for agents, tools or environments, summed over the episodes."""
    idle_seconds: float = 0.0
    """Time in which the engine had no work because all episodes waited."""


class VerifierTime(Message, frozen=True, kw_only=True):
    """Working time of a producer's verifier since it was started, in seconds, summed over its workers."""

    seconds: float = 0.0
    verdicts: int = 0
    workers: int = 0


class RewardOutage(Message, frozen=True, kw_only=True):
    """A producer's reward does not work. The producer holds its responses until it does, and gets no new work."""

    reason: str
    """The last error, with the server's words if there are any."""
    fatal: bool = False
    """True if the producer waits no longer. The run then saves and fails with `reason`."""


class Heartbeat(Message, tag="heartbeat", frozen=True, kw_only=True):
    waiting_for: str = ""
    """Reason why the process waits; empty if it is working."""
    busy: bool = False
    """True while the process loads a model or writes files, which is progress however long it takes."""
    running: dict[int, int] = {}
    """Producers: maps the rollout id of every item in flight to its number of tokens so far. Rollouts that the
    allocator has not yet acknowledged with `Received` are included. New tokens renew the lease of an item."""
    engine: EngineTime | None = None
    verifier: VerifierTime | None = None
    comparing: tuple[str, ...] = ()
    """Producers: the functions that real responses have shown to need whole groups."""
    advancing: tuple[int, ...] = ()
    """Producers: the rollouts whose lease is renewed without a new token. They wait for a verdict, or their engine has
    worked on them, or on those ahead of them, since the last heartbeat."""
    outage: RewardOutage | None = None
    version: int | None = None
    """Producers: the policy version of the last `Ask` or `Loaded`, in case that message was lost."""
    slots: int | None = None
    """Producers: the slots of the last `Ask`, likewise."""
    episodes: EpisodeTime | None = None


class StatusRequest(Message, tag="status?", frozen=True, kw_only=True):
    pass


class ImageRequest(Message, tag="image?", frozen=True, kw_only=True):
    """A producer or a rank of the learner asks for the bytes of an image file, from `offset` on."""

    image: int
    offset: int
    digest: bytes = b""
    """BLAKE2b digest of the file that it has under this id, if any."""


# --- producer -> allocator ---------------------------------------------------------------------------------------


class Ask(Message, tag="ask", frozen=True, kw_only=True):
    """The producer takes work. It sends this after every hello, and when the number of its slots changes."""

    slots: int
    """Greatest number of items that the producer takes at once. Its credit is this number minus the items in flight."""
    version: int
    """Policy version that the engine samples with."""


class Loaded(Message, tag="loaded", frozen=True, kw_only=True):
    """The engine has loaded this policy version and samples with it."""

    version: int


class Rollout(Message, tag="rollout", frozen=True, kw_only=True):
    """The outcome of one work item at a producer."""

    rollout_id: int = msgspec.field(name="work")
    attempt: int
    outcome: Scored | Unscorable | Cancelled | Failed
    payload: memoryview = memoryview(b"")
    """Tokens, log-probs and version spans for the learner, packed by `payload.pack`; empty unless scored. It is a
    view, so that the allocator can pass it on without copying it."""
    extra_tokens: int = 0
    """Number of tokens of extra answers that were generated for this rollout, beside those of its outcome."""
    rejected: str = ""
    """Beginning of the extracted answer, if the response was rejected."""
    parts: dict[str, float] = {}
    guessed: bool = False
    """Whether the success was guessed; as in `VerdictScored`, like `parts`."""
    explanation: str = ""
    judge_usage: tuple[int, int] = (0, 0)
    """Number of calls to a judge, and of its tokens, since the producer's last rollout."""
    error: str = ""
    """As in `VerdictScored`."""


class RolloutReport(Message, tag="rollouts", frozen=True, kw_only=True):
    """Finished work items. The producer keeps them until the allocator acknowledges them with `Received`."""

    seq: int
    """Number of this message: 1, 2, 3, ... since the producer was started. The allocator recognises repeated messages
    by it."""
    rollouts: tuple[Rollout, ...]


# --- learner -> allocator ----------------------------------------------------------------------------------------


class Canary(Message, frozen=True, kw_only=True, omit_defaults=True):
    """A token sequence and its log-probs under published weights. An engine that has loaded the weights correctly
    computes the same log-probs."""

    tokens: bytes
    """Token ids, int32 [T]."""
    logprobs: bytes
    """Log-probs of tokens 1 .. T - 1, each given the tokens before it, at temperature 1, float32 [T - 1]."""
    rounding: float = 0.0
    """Mean difference of these log-probs that rounding alone makes, in nats; 0 if it was not measured."""
    dtype: str = ""
    """Data type in which the learner has computed them."""
    device: str = ""
    """Type of its device: cpu or cuda."""
    adapter: bool = False
    """True if the published file is an adapter, and these log-probs are those of the base model with it."""


class WeightsInfo(Message, frozen=True, kw_only=True):
    """Location and checksums of the published weights of one policy version."""

    version: int
    path: str
    """Path of the safetensors file on the learner's host. The file does not change after it has been announced."""
    size: int
    """Size of the file in bytes."""
    checksum: str
    """`xxh3:` and the XXH3-128 checksum of the file, in hexadecimal. Without the prefix, it is Blake2b-128."""
    address: str
    """Address at which the file is served to other hosts; empty if it is not served."""
    canary: Canary | None = None
    adapter_size: int = 0
    """Size in bytes of the adapter that gives this file when it is added to the base model; 0 if none is served."""
    stamp: str = ""
    """`stream.weights.checksums.stamp` of the file when its checksum was taken."""


class Published(Message, tag="published", frozen=True, kw_only=True):
    """The learner has published new weights."""

    weights: WeightsInfo
    step: int
    """Number of batches that these weights were trained on."""
    pinned: tuple[WeightsInfo, ...] = ()
    """These or earlier weights that stay available until they have been evaluated."""


class BatchRequest(Message, tag="batch?", frozen=True, kw_only=True):
    """The learner asks for training batch `step`."""

    step: int


class NoiseStats(Message, frozen=True, kw_only=True):
    """Noise of the gradient of a batch, before clipping (learner/variance/gradient_noise.py)."""

    variance: float
    """Trace of the gradient's covariance."""
    standard_error: float
    """Standard error of `variance`, by the jackknife over parts of the batch. It is 10 % too large with 8 parts, and
    only rough if a few groups make up most of the gradient."""
    signal: float
    """Unbiased estimate of the squared norm of the expected gradient. It may be below 0."""
    tokens: int
    """Number of response tokens in the batch."""
    allocated: float | None
    """Variance times tokens of the groups whose size the allocation policy chose, scaled to the whole batch, so that it
    does not depend on the number of these groups. None if the batch has none."""
    shadow: float | None
    """Variance times tokens, as in `allocated`, of the shadow-uniform groups. To compare the two, average each of them
    over many batches."""

    @property
    def variance_tokens(self) -> float:
        """Variance times tokens: the cost of a batch at equal precision, as halving the variance takes twice the
        tokens."""
        return self.variance * self.tokens

    @property
    def noise_scale(self) -> float:
        """Number of tokens in a batch at which signal and noise would be equal: tr(Sigma)/|G|^2 of McCandlish et al.
        (arXiv 1812.06162, appendix A). It is infinite if `signal` is not above 0. For several batches, average
        `variance_tokens` and `signal` separately and then divide."""
        return self.variance_tokens / self.signal if self.signal > 0 else math.inf


class MeasuredVariance(Message, frozen=True, kw_only=True):
    """Estimates of the variances of a batch's summed gradient, from some of its groups
    (learner/variance/measured_groups.py). Each may be below 0, so add them over batches, times `weight`, before
    dividing."""

    sampling: float
    """The part from sampling rollouts for the given prompts."""
    uniform: float
    """The same variance with equal groups of `allocation.rollouts_per_prompt`."""
    between_prompts: float
    """The part from drawing the prompts."""
    predicted: tuple[float, float, float, float] | None = None
    """`sampling` and `uniform` as the log-probs predict them: estimated from the same groups, and then for all."""
    weight: float = 1.0
    """Expected number of measured groups, over the usual predicted variance of a batch."""
    groups: int = 0
    """Number of measured groups."""


class VarianceFigures(Message, frozen=True, kw_only=True):
    """Variances of the gradient, over the sampling variance of some uniform groups."""

    predicted: float | None
    """Sampling variance by the allocator's coefficients and squared norms. Under a target, the adaptive rule calibrates
    it by the measurements."""
    measured: float | None = None
    """Sampling variance by the learner's gradients."""
    margin: float | None = None
    """Half the 95 % interval of `measured`; None with fewer than three measurements."""
    between_prompts: float | None = None
    """Variance from drawing the prompts, which rollouts cannot lower."""
    between_margin: float | None = None
    """Half the 95 % interval of `between_prompts`."""
    groups: int = 0
    """Number of groups that were measured."""

    @property
    def reference(self) -> float:
        """The figure that a measurement is compared with."""
        return 1.0

    @property
    def measured_low(self) -> float | None:
        return None if self.measured is None or self.margin is None else max(self.measured - self.margin, 0.0)

    @property
    def measured_high(self) -> float | None:
        return None if self.measured is None or self.margin is None else self.measured + self.margin


class SameCostVariance(VarianceFigures, frozen=True, kw_only=True):
    """Variances of the gradient, where uniform groups at the same cost have 1 (allocator/monitoring/same_cost.py)."""

    rollouts: float
    """Size of these uniform groups."""


class RelativeVariance(VarianceFigures, frozen=True, kw_only=True):
    """Variances of the gradient in the unit of the target: equal groups of `allocation.rollouts_per_prompt` have 1."""

    target: float | None
    """None unless one is given."""
    mostly_between: bool = False
    """Whether `between_prompts` exceeds the sampling variance by more than a standard error."""
    forecast: float | None = None
    """Without a target, what the rule expected `predicted` to be. It steers nothing."""
    same_cost: SameCostVariance | None = None
    """The same variances against uniform groups at the same cost; None until rewards have differed."""

    @property
    def reference(self) -> float:
        return self.target or 1.0


class StepStats(Message, frozen=True, kw_only=True):
    """Figures of one training batch. Log-probs are in nats, and norms are those before clipping."""

    loss: float
    grad_norm: float
    reward_mean: float
    """Mean reward of the scored rollouts. Under a variance target, all prompts count alike, also in lengths."""
    zero_signal_groups: int
    groups: int
    mean_lag: float
    """Mean lag of the rollouts in batches, each measured at its oldest token."""
    max_lag: int
    mismatch: float
    """Mean of |log-prob at the learner - log-prob at sampling| over the response tokens trained on."""
    effective_sample_size: float
    """Effective sample size: (sum w)^2 / sum w^2 of the importance weights w, divided by their number; in (0, 1]."""
    seconds: float
    """Duration of the training step."""
    padding_share: float
    wait_seconds: float = 0.0
    """Time that the learner waited for this batch."""
    noise: NoiseStats | None = None
    """Noise of the gradient; None for batches on which it is not measured."""
    entropy: float = 0.0
    """Entropy of the policy per response token."""
    kl: float = 0.0
    """KL(policy || reference) per response token trained on; 0 if there is no reference model."""
    response_tokens: float = 0.0
    """Mean length of the responses."""
    cut_share: float = 0.0
    """Share of the responses that were truncated at `max_tokens`."""
    unsolved_groups: int = 0
    """Number of groups without any success."""
    copies: int = 0
    """Number of responses that equal another response to their prompt, beyond what chance explains."""
    pass_seconds: float = 0.0
    """The part of `seconds` that went into forward and backward passes."""
    computed_tokens: int = 0
    """Number of tokens in these passes, on all ranks, with a shared prefix counted once."""
    lowered_tokens: int = 0
    """Largest number of tokens in a pass since the learner ran out of memory; 0 if it has not."""
    lr: float = 0.0
    """Learning rate: the mean over the batch's optimiser steps; 0 without one."""
    gpu_memory: int = 0
    """Most bytes that torch has held so far on the GPU of the learner's first rank; 0 on a CPU."""
    warning: str = ""
    """Fast paths that the learner has turned off or could not check, with the reasons."""
    variance: MeasuredVariance | None = None
    """None under a policy without a variance target, and for batches without a gradient."""
    update_kl: float | None = None
    """KL(before || after) of one optimiser step, per token of responses that it did not train on; None for batches on
    which it is not measured."""
    update_kl_target: float | None = None
    """The KL that a measured learning rate aims at."""
    update_kl_seconds: float = 0.0
    """The part of `seconds` that went into measuring it."""
    lr_warning: str = ""
    """Sentence on a given learning rate that is too high, or on a measured one that has just been lowered far."""
    replay_share: float = 0.0
    """Share of the batch's positive advantages that replayed responses have."""
    sampler_kl: float = 0.0
    """KL(sampler || policy) per response token trained on, estimated as half the squared log-ratio."""
    variance_seconds: float = 0.0
    """The part of `seconds` that went into measuring `variance`."""
    clipped_share: float = 0.0
    """Share of the gradient norms of the batch's optimiser steps that clipping took away."""


class StepDone(Message, tag="step", frozen=True, kw_only=True):
    """The learner has finished batch `step`. `version` is the first policy version that was trained on it, which may be
    published later. If the batch was skipped, `version` is the same as before."""

    step: int
    version: int
    trained: bool
    reason: str
    """Why the batch was skipped; empty if it was not."""
    fates: dict[str, tuple[int, ...]]
    """Maps each disposition (trained, zero_signal, left_out or stale) to rollout ids. Every rollout of the batch
    appears exactly once."""
    energies: dict[int, float] = {}
    """Maps rollout ids to squared gradient norms, for the rollouts for which the learner measures them."""
    stats: StepStats


class Checkpointed(Message, tag="checkpointed", frozen=True, kw_only=True):
    """A checkpoint is complete. The allocator may delete the batches that no checkpoint needs."""

    steps: tuple[int, ...]
    """Number of batches trained on before each complete checkpoint, this one included."""


# --- allocator -> peers ------------------------------------------------------------------------------------------


class Welcome(Message, tag="welcome", frozen=True, kw_only=True):
    """The allocator's answer to a hello that it accepts."""

    run: str
    next_step: int
    """Learner: the training batch that it gets next. It starts from the checkpoint that was saved after so many
    batches."""
    settled: int
    """Number of committed batches. A learner that died has already trained on those from `next_step` on. They are
    handed out again, and the learner publishes nothing before it has trained on them."""
    weights: WeightsInfo | None
    """Newest published weights; None if the learner has not published any."""
    steps: int | None = None
    """Number of batches after which the run ends, if a budget has set it."""
    version: int = -1
    """Highest policy version that the allocator has heard of, published or not. A new learner begins above it."""
    evaluate_every: int | None = None
    """The allocator's `eval.every_steps`. The learner must publish the weights that are evaluated."""
    run_id: str = ""
    reward_code: str = ""
    """Both come back in the `RunIdentity` of later hellos."""


class Unknown(Message, tag="unknown", frozen=True, kw_only=True):
    """The allocator does not know the sender, because it was restarted or because it took the sender for dead. The
    sender must say hello again and then repeat every message that has not been acknowledged."""


class Received(Message, tag="received", frozen=True, kw_only=True):
    """The allocator has stored all `RolloutReport` messages of this producer up to number `seq`."""

    seq: int


class StepAck(Message, tag="settled", frozen=True, kw_only=True):
    """The allocator has stored the `StepDone` of this batch."""

    step: int


class Refused(Message, tag="refused", frozen=True, kw_only=True):
    """The peer may not join, and the allocator uses none of its messages."""

    reason: str


class Alive(Message, tag="alive", frozen=True, kw_only=True):
    """The allocator's heartbeat."""

    waiting_for: str = ""
    """What holds up the run; empty while it makes progress."""
    seconds_left: float = 0.0
    """Time after which the allocator gives up that wait."""


class ImageChunk(Message, tag="image", frozen=True, kw_only=True):
    """The answer to an `ImageRequest`, unless that is `Refused`."""

    offset: int
    data: bytes
    last: bool
    unchanged: bool = False
    """True if the file has the digest of the request, and is therefore not sent."""


class WorkOrder(Message, frozen=True, kw_only=True):
    """A work item with everything that a producer needs for it."""

    rollout_id: int = msgspec.field(name="work")
    attempt: int
    prompt: str
    prompt_tokens: bytes
    """Prompt token ids, int32 [P]. They include the template and the BOS token, which are applied when the data is
    prepared."""
    answer: str
    """Gold answer for the verifier."""
    verifier: str = ""
    """Verifier of this prompt; empty for the configured one."""
    question: str = ""
    """The prompt as people read it, for verifiers that need it."""
    columns: str = ""
    """The other columns of the prompt's row as a JSON object, for verifiers that need them."""
    step: int = 0
    """Number of batches before the one of this rollout. In evaluations, this and the next two are those of the run's
    end."""
    steps: int = 0
    """Expected number of batches of the run; 0 if the allocator does not say."""
    epoch: float = 0.0
    """Number of prompts in the batches before, divided by the number of training prompts."""
    rounds: bool = False
    """True if the group is sampled in rounds, so that more of its rollouts may be ordered after these have ended."""
    group: str = ""
    """Name of its group, if that is judged as a whole. All its orders come in one message, and so must its rollouts."""
    greedy: bool = False
    """True if this rollout of an evaluation is decoded greedily, whatever `eval.temperature` is."""


class Work(Message, tag="work", frozen=True, kw_only=True):
    """New work items for a producer."""

    orders: tuple[WorkOrder, ...]
    comparing: tuple[str, ...] = ()
    """The parts of the reward that compare the responses of a group."""


class Cancel(Message, tag="cancel", frozen=True, kw_only=True):
    """A producer must stop these work items and return them."""

    works: tuple[int, ...]
    reason: str


class NewWeights(Message, tag="weights", frozen=True, kw_only=True):
    """The learner has published new weights, which producers are to load."""

    weights: WeightsInfo


class TrainRollout(Message, frozen=True, kw_only=True):
    """One rollout of a training batch."""

    rollout_id: int = msgspec.field(name="work")
    reward: float
    tokens: bytes
    logprobs: bytes
    spans: tuple[tuple[int, int, int], ...]
    truncated: bool
    lag: int
    """Number of training batches between the policy that sampled the oldest token and the policy that is trained on
    this batch."""
    coefficient: float
    """Coefficient c_j from the allocator: the prompt's gradient estimate is sum_j c_j grad log pi(y_j) over the
    group."""
    answers: tuple[float | None, ...] = ()
    """Rewards of the extra answers that the advantage needs; None for those without a verdict."""
    success: bool | None = None
    kept: bytes | msgspec.UnsetType = msgspec.UNSET
    """The tokens that truncated sampling has kept (`kept_tokens`); unset if it has left none out."""
    weight: float | msgspec.UnsetType = msgspec.UNSET
    """`Member.weight`; unset if that is 0."""
    left_out: bool | msgspec.UnsetType = msgspec.UNSET
    """True if subsampling has set its coefficient to 0; else unset."""

    @property
    def accepted(self) -> bool:
        return is_success(self.reward, self.success)


class TrainGroup(Message, frozen=True, kw_only=True):
    """All scored rollouts of one prompt in a batch, in launch order. Groups differ in size."""

    group: int
    prompt: str
    prompt_tokens: bytes
    weight: float
    prior: tuple[float, float]
    """Beta prior (successes, failures) of the prompt's acceptance rate, from earlier groups only."""
    shadow: bool = False
    """True for a shadow-uniform control group, which gets the average number of rollouts whatever the allocation policy
    says."""
    rollouts: tuple[TrainRollout, ...]
    solution: bytes = b""
    """Token ids of a worked solution, with the end token, int32 [S]; empty if `learner.demonstrations` takes none."""
    scale: RewardScale | None = None
    """Scale of the run's rewards; None in batches of earlier releases."""


class Evaluated(Message, frozen=True, kw_only=True):
    """Held-out results of weights, each identified by the number of batches they were trained on."""

    newest: int
    """The last weights that were evaluated."""
    best: int
    """The weights with the highest accuracy, the newer ones if two are equal; 0 if no evaluation counts."""
    best_version: int | None = None
    """Policy version of `best`. A learner that trains on the same batches again may come to other weights."""
    superseded: int = 0
    """The last weights that were evaluated by an earlier reward or with other settings."""
    runners_up: tuple[tuple[int, int], ...] = ()
    """(Number of batches, policy version) of the other weights whose evaluations count, from better to worse. The
    learner falls back on them if it has lost the best."""


class Batch(Message, tag="batch", frozen=True, kw_only=True):
    """One training batch for the learner."""

    step: int
    groups: tuple[TrainGroup, ...]
    evaluated: Evaluated | None = None
    """Newest and best evaluated weights; None before the first evaluation of trained weights."""
    last: bool = False
    """True if the run ends after this batch, before `run.steps`."""
    steps: int = 0
    """Expected number of batches of the run; 0 if the allocator does not say."""
    new_reward: bool = False
    """True if the batches before this one had another reward."""


class Stop(Message, tag="stop", frozen=True, kw_only=True):
    """The run ends. The peer finishes what cannot be interrupted, saves its state and says goodbye."""

    reason: str
    final: bool
    """True if all steps are done; False if the run was interrupted or has failed."""
    evaluated: Evaluated | None = None


class Wait(Message, frozen=True, kw_only=True, omit_defaults=True):
    """Something that the run, or a process of it, waits for."""

    who: str
    """Name of the waiter: "run", or a process such as "producer p0"."""
    what: str
    """Description of what it waits for."""
    seconds: float
    """Duration of the wait so far."""
    reward_outage: bool = False
    """Whether the run has paused until its reward works again."""


class PeerStatus(Message, frozen=True, kw_only=True):
    """State of one producer or learner, as the allocator sees it."""

    role: str
    name: str
    version: int
    """Policy version that a producer samples with; -1 if it has not loaded any."""
    versions_behind: int
    in_flight: int
    """Number of rollouts that it has in flight."""
    credits: int
    """Number of further rollouts that it could take."""
    oldest_s: float
    """Longest time that one of its rollouts has gone without a new token; 0 if it has no rollouts."""
    silent_s: float
    """Time since its last message."""
    joined_s: float
    """Time since it joined."""
    connected: bool
    """False if its connection is gone. If it does not return, its work goes to other producers."""


class Status(Message, tag="status", frozen=True, kw_only=True):
    """State of the run, for people and for the supervisor."""

    run: str
    phase: str
    step: int
    """Number of committed training batches."""
    steps: int
    version: int
    seconds: float
    """Time since the run began, including earlier allocator processes of the same run."""
    rollouts: int
    """Number of training rollouts that the learner has finished with."""
    tokens: dict[str, int]
    """Maps each disposition to its number of tokens, and `generated` to the sum over all dispositions."""
    running: int
    """Number of rollouts that producers have in flight."""
    scored: int
    """Number of scored rollouts that wait to be trained on."""
    max_lag: int
    conserved: bool
    """True if attempts issued = running + ended, and tokens reported = the sum of the dispositions."""
    refused: int
    """Number of messages that could not be used."""
    duplicates: int
    """Number of outcomes that had been reported before."""
    expired: int
    """Number of attempts whose producer died or got stuck."""
    spool_bytes: int
    """Size of the spool in bytes."""
    spool_waiting: int
    """Number of the allocator's turns (see `broker.storage.writer`) that are not on disk yet."""
    price: float | None
    """Decrease of variance per token that the last granted rollout brings."""
    gain: float | None
    """Measured gain of the allocation policy over uniform allocation."""
    gain_interval: tuple[float, float] | None
    """95 % interval of `gain`."""
    accuracy: tuple[tuple[int, float], ...]
    """(step, held-out accuracy) of every evaluation."""
    last_step: StepStats | None
    peers: tuple[PeerStatus, ...]
    waits: tuple[Wait, ...]
    without_verdict: dict[str, int] = {}
    """Maps each reason for a missing verdict to the number of responses."""
    lost_batches: int = 0
    """Number of batches whose results were lost with a part of the allocator's files, and are trained on again."""
    biased: bool = False
    """True if the allocation policy gives a biased estimate of the gradient, as it was published. Its noise then cannot
    be compared with that of uniform sampling, so `gain` is None."""
    diagnosis: str = ""
    """Likely problem of the last batches, and the key to change; empty if there is none."""
    census: Census | None = None
    """The allocator's estimates after the newest committed batch."""
    left_out: tuple[str, ...] = ()
    """A sentence for each reason for which rows of the data are left out or changed."""
    selects_prompts: bool = False
    """True if the allocation policy skips prompts, so that the training reward is not that of the whole data set."""
    batch_seconds: dict[str, float] = {}
    """Working time of `generation`, `verification` and `training` for a batch."""
    reward: tuple[tuple[int, float], ...] = ()
    """(step, held-out reward) of every evaluation; empty if progress is measured by accuracy."""
    superseded: str = ""
    """A sentence about the evaluations that do not compete with later ones; empty if all do."""
    sampled: int = 0
    """Number of responses that have come back from the verifier, those of evaluations included."""
    pace_s: float = 0.0
    """Mean time from one recent batch to the next; 0 before the second batch."""
    reward_note: str = ""
    """A sentence about how the rewards are read, which names no fault; empty if there is nothing to say."""
    harm: str = ""
    """Sentences on a held-out score that has fallen beyond its interval; empty if it has not."""
    lr_warning: str = ""
    """That of `last_step`, unless the run has been resumed since, perhaps with another rate."""
    variance: RelativeVariance | None = None
    """Relative variance of the recent batches; None without a variance target."""


ToAllocator = (
    Hello
    | Goodbye
    | Heartbeat
    | StatusRequest
    | Ask
    | Loaded
    | RolloutReport
    | Published
    | BatchRequest
    | StepDone
    | Checkpointed
    | ImageRequest
)
ToPeer = (
    Welcome
    | Unknown
    | Refused
    | Alive
    | Work
    | Received
    | Cancel
    | NewWeights
    | Batch
    | StepAck
    | Stop
    | Status
    | ImageChunk
)
