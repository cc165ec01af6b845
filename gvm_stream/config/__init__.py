"""The configuration of a run: one frozen struct per section, in which every key has its default, bounds and meaning.

All processes of a run read the same TOML file. This module imports nothing heavy. `config/file.py` reads files, applies
dotted overrides and writes the error messages. `derived` returns numbers that follow from a configuration.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from gvm_stream.config.allocation import AllocationSection as AllocationSection
from gvm_stream.config.data import DataSection as DataSection
from gvm_stream.config.data import HeldoutSet as HeldoutSet
from gvm_stream.config.data import ReasoningGymSection as ReasoningGymSection
from gvm_stream.config.data import TrainSet as TrainSet
from gvm_stream.config.data import data_problem
from gvm_stream.config.environment import EnvironmentSection as EnvironmentSection
from gvm_stream.config.environment import tools_problem
from gvm_stream.config.learner import DEVICE, available_device
from gvm_stream.config.learner import Aggregate as Aggregate
from gvm_stream.config.learner import LearnerSection as LearnerSection
from gvm_stream.config.verifier import CodeSection as CodeSection
from gvm_stream.config.verifier import HttpSection as HttpSection
from gvm_stream.config.verifier import MathSection as MathSection
from gvm_stream.config.verifier import NumericSection as NumericSection
from gvm_stream.config.verifier import OverlongSection as OverlongSection
from gvm_stream.config.verifier import PatternSection as PatternSection
from gvm_stream.config.verifier import VerifierKind as VerifierKind
from gvm_stream.config.verifier import VerifierSection as VerifierSection
from gvm_stream.config.verifier import reward_problem, used_kinds, verifier_problem
from gvm_stream.errors import ConfigError
from gvm_stream.gpu_info import automatic_dtype
from gvm_stream.models.files import with_revision

if TYPE_CHECKING:
    from gvm_stream.methods import Methods

VLLM_TEMPERATURES = (0.01, 2.0)
"""Lowest and highest temperature of vLLM. It raises lower ones to the lowest without a word, and refuses higher
ones."""

BUDGETS = ("max_generated_tokens", "max_seconds", "epochs", "target_accuracy", "max_judge_calls", "max_judge_tokens")
"""Keys of [run] that end a run before `run.steps`."""
UNLIMITED_STEPS = 1_000_000
"""`run.steps` of a run that only a budget ends."""

TrackerName = Literal["tensorboard", "wandb", "trackio"]


class Section(msgspec.Struct, frozen=True):
    pass


class RunSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    dir: Annotated[
        str,
        Meta(description="Run directory. `gvm-stream run` appends -2, -3, ... if the directory already holds a run."),
    ] = "runs/default"
    seed: Annotated[int, Meta(ge=0, description="Seed of sampling, prompt order and training.")] = 0
    steps: Annotated[
        int,
        Meta(
            ge=1,
            description="Training batches until the run is finished. If it is not given and another budget is, "
            "there is no limit.",
        ),
    ] = 100
    log_format: Annotated[
        Literal["human", "json"],
        Meta(description="Format of the log lines of all processes: text for people, or one JSON object per line."),
    ] = "human"
    producers: Annotated[int, Meta(ge=1, description="Number of producer processes that `gvm-stream run` starts.")] = 1
    restarts: Annotated[
        int,
        Meta(
            ge=0,
            description="How many times in total `gvm-stream run` restarts processes: producers that died, and the "
            "allocator and learner if they were killed. One that fails twice in the same way before it has ever worked "
            "ends the run.",
        ),
    ] = 10
    rollouts_mib: Annotated[
        int,
        Meta(
            ge=0,
            description="Space in MiB for the rollouts that are kept in the run directory for people to read, a few of "
            "each batch and each evaluation (`gvm-stream rollouts`). Those of the oldest batches are deleted first. "
            "0: none are kept.",
        ),
    ] = 64
    max_generated_tokens: Annotated[
        float, Meta(ge=0, description="Budget of generated tokens, without those of evaluations. 0 means none.")
    ] = 0.0
    max_seconds: Annotated[
        float, Meta(ge=0, description="Budget of time, which stands still while the run is stopped. 0 means none.")
    ] = 0.0
    epochs: Annotated[
        float, Meta(ge=0, description="Budget of groups, in multiples of the number of training prompts. 0 means none.")
    ] = 0.0
    target_accuracy: Annotated[
        float, Meta(ge=0, le=1, description="Held-out accuracy at which the run is finished. 0 means none.")
    ] = 0.0
    recipe: Annotated[
        str,
        Meta(
            description="Name of a set of keys that belong together, such as grpo. Keys that are given explicitly win."
        ),
    ] = ""
    methods: Annotated[
        tuple[str, ...],
        Meta(description="Methods of your own, as module:Class. Every process imports them (docs/extending.md)."),
    ] = ()
    max_judge_calls: Annotated[
        float, Meta(ge=0, description="Budget of requests to `verifier.judge`, but for refused ones. 0 means none.")
    ] = 0.0
    max_judge_tokens: Annotated[
        float, Meta(ge=0, description="Budget of the tokens that `verifier.judge` reads and writes. 0 means none.")
    ] = 0.0


class ModelSection(Section, frozen=True, dict=True, kw_only=True, forbid_unknown_fields=True):
    path: Annotated[
        str,
        Meta(
            min_length=1,
            description="Checkpoint folder or hub name of a causal language model, or of an adapter for one.",
        ),
    ]
    dtype: Annotated[
        Literal["auto", "float32", "bfloat16"],
        Meta(
            description="Data type in which producers and learner compute. The learner keeps its own weights in "
            "float32. auto: bfloat16 if the learner runs on GPUs of compute capability 8.0 or more, else "
            "float32. Processes on other hosts follow the learner."
        ),
    ] = "auto"
    revision: Annotated[str, Meta(description="Commit, tag or branch of a hub model. Empty: its main branch.")] = ""

    @property
    def source(self) -> str:
        """The model with its revision, as the functions that load it take it."""
        return with_revision(self.path, self.revision)


class SamplingSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    temperature: Annotated[float, Meta(gt=0, description="Sampling temperature.")] = 1.0
    max_tokens: Annotated[int, Meta(ge=1, description="Largest length of a response, in tokens.")] = 512


class StreamSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    address: Annotated[
        str,
        Meta(
            description="Address at which the allocator listens and to which the other processes connect, "
            "tcp://HOST:PORT."
        ),
    ] = "tcp://127.0.0.1:5710"
    weights_address: Annotated[
        str,
        Meta(
            description="Address at which the learner serves its weights to producers on hosts that do not see its "
            "files, tcp://HOST:PORT. Empty: the learner does not serve them."
        ),
    ] = ""
    nccl_address: Annotated[
        str,
        Meta(
            description="Address at which the learner listens for producers that take its weights from GPU to GPU, "
            "tcp://HOST:PORT, where HOST is the name by which the producers reach it. Empty: the learner does not "
            "listen. The transfers use further ports of HOST."
        ),
    ] = ""
    keys: Annotated[
        str,
        Meta(
            description="Folder with the keys of this process, as `gvm-stream keys create` makes it. If empty, "
            "nothing is encrypted and only processes on this machine may join."
        ),
    ] = ""
    allow_plaintext: Annotated[
        bool, Meta(description="Allow listening on more than this machine without encryption or authentication.")
    ] = False
    heartbeat_s: Annotated[float, Meta(gt=0, description="Interval between heartbeats, in seconds.")] = 1.0
    silence_s: Annotated[
        float,
        Meta(
            gt=0,
            description="Time in seconds after which a producer or an allocator that sends nothing is considered dead.",
        ),
    ] = 15.0
    progress_s: Annotated[
        float,
        Meta(
            gt=0,
            description="Time in seconds after which a rollout without a new token, or a run without any progress, "
            "has failed.",
        ),
    ] = 300.0
    spool: Annotated[
        bool,
        Meta(
            description="Write every change of the run's state to a database in the run directory, so that the run "
            "survives the death of its allocator. Without it, the run ends if the allocator dies."
        ),
    ] = True
    max_message_mib: Annotated[int, Meta(ge=1, description="Largest message accepted, in MiB.")] = 256


class ProducerSection(Section, frozen=True, dict=True, kw_only=True, forbid_unknown_fields=True):
    engine: Annotated[
        str,
        Meta(
            pattern="^(transformers|vllm|vllm-server|.+:.+)$",
            description="Inference engine: transformers, vLLM in the producer's process, external `vllm serve` "
            "processes, or a class of your own as module:Class.",
        ),
    ] = "transformers"
    engine_options: Annotated[
        dict[str, Any], Meta(description="Further arguments of vLLM's `EngineArgs`, or of an engine as module:Class.")
    ] = {}
    servers: Annotated[
        tuple[str, ...],
        Meta(
            description='URLs of the servers, http://HOST:PORT, for engine "vllm-server". If they were started with '
            "--api-key, the environment variable VLLM_API_KEY of the producer must hold the key."
        ),
    ] = ()
    weights: Annotated[
        Literal["file", "nccl"],
        Meta(
            description="How weights reach the engine. `file`: from the learner's file, which is memory-mapped if the "
            "producer sees it and fetched over ZeroMQ otherwise. `nccl`: by vLLM's NCCL transfer from the learner's "
            "GPU, at `stream.nccl_address`."
        ),
    ] = "file"
    weights_cache: Annotated[
        str,
        Meta(
            description="Folder in which the producers of a host share the weights that they fetch from "
            "`stream.weights_address`; it needs room for three versions. Empty: the folder for temporary files."
        ),
    ] = ""
    slots: Annotated[
        int, Meta(ge=1, description="Largest number of rollouts that a producer generates at the same time.")
    ] = 256
    device: Annotated[
        str, Meta(pattern=DEVICE, description="torch device of the engine. auto: a GPU if there is one.")
    ] = "cpu"
    threads: Annotated[int, Meta(ge=1, description="Number of torch threads of the engine on a CPU.")] = 1
    kv_policy: Annotated[
        Literal["recompute", "keep"],
        Meta(
            description="Whether the key-value cache of running rollouts is recomputed or kept after a weight update."
        ),
    ] = "recompute"
    canary_tolerance: Annotated[
        float,
        Meta(
            ge=0,
            description="Largest accepted mean difference, in nats, between the engine's and the learner's log-probs "
            "of the canary, a fixed text that is checked after every weight update. Above it, the producer takes no "
            "work. 0 stands for twice the model's measured rounding with bfloat16, at least 0.1, and for 0.001 with "
            "float32, or 0.02 if the learner runs on a GPU.",
        ),
    ] = 0.0
    self_test: Annotated[
        bool,
        Meta(
            description="Before taking work, compare the engine's log-probs at three temperatures with the learner's "
            "forward pass, and refuse to run if they differ. It takes one pass over 250 tokens on the CPU."
        ),
    ] = True

    @property
    def uses_vllm(self) -> bool:
        return self.engine in ("vllm", "vllm-server")


class EvalSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    prompts: Annotated[
        int, Meta(ge=1, description="Number of prompts evaluated of each held-out set, as a fixed random sample.")
    ] = 300
    samples: Annotated[
        int, Meta(ge=1, description="Samples of each prompt in the evaluations before and after training.")
    ] = 4
    every_steps: Annotated[
        int, Meta(ge=0, description="Number of batches between evaluations during training. 0 means none.")
    ] = 20
    curve_samples: Annotated[
        int, Meta(ge=1, description="Samples of each prompt in the evaluations during training.")
    ] = 1
    temperature: Annotated[
        Annotated[float, Meta(ge=0)] | Literal["auto"],
        Meta(description="Temperature of evaluations. 0: greedy, one sample a prompt. auto: sampling.temperature."),
    ] = "auto"
    top_p: Annotated[
        float, Meta(gt=0, le=1, description="Evaluations sample from the likeliest tokens with this total probability.")
    ] = 1.0
    max_tokens: Annotated[
        int, Meta(ge=0, description="Largest length of a response in evaluations. 0: sampling.max_tokens.")
    ] = 0


class MetricsSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    host: Annotated[str, Meta(description="Network interface of the Prometheus endpoints.")] = "127.0.0.1"
    port: Annotated[
        int,
        Meta(
            ge=0,
            le=65000,
            description="First port tried for the Prometheus endpoint. Each process takes the next free one. 0 means "
            "no endpoints.",
        ),
    ] = 9400
    trackers: Annotated[
        tuple[TrackerName, ...],
        Meta(
            description="Experiment trackers that also get the metrics of allocator and learner after every batch: "
            "tensorboard, wandb, trackio. Each needs the extra of its name. W&B follows your own mode "
            "(WANDB_MODE); without a login or a server it writes offline."
        ),
    ] = ()


class Sampling(NamedTuple):
    """How a rollout is sampled."""

    temperature: float
    max_tokens: int
    top_p: float = 1.0


class Config(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    run: RunSection = RunSection()
    model: ModelSection
    data: DataSection = DataSection()
    environment: EnvironmentSection = EnvironmentSection()
    sampling: SamplingSection = SamplingSection()
    allocation: AllocationSection = AllocationSection()
    stream: StreamSection = StreamSection()
    producer: ProducerSection = ProducerSection()
    verifier: VerifierSection = VerifierSection()
    learner: LearnerSection = LearnerSection()
    eval: EvalSection = EvalSection()
    metrics: MetricsSection = MetricsSection()

    def __post_init__(self) -> None:
        self._resolve()
        self._check_learner()
        from gvm_stream.methods import load_methods  # imports numpy, so only when a configuration is made

        try:
            methods = load_methods(self, "none")
        except ConfigError as error:
            raise ValueError(error.args[0]) from error
        self._check_allocation(methods)
        self._check_engine()
        self._check_evaluation()
        self._check_length()
        if self.stream.silence_s < 3 * self.stream.heartbeat_s:
            raise ValueError(
                f"stream.silence_s = {self.stream.silence_s:g} must be at least three times stream.heartbeat_s = "
                f"{self.stream.heartbeat_s:g}"
            )
        if self.environment.multi_turn:
            self._check_environment()
        if not self.environment.id and (problem := data_problem(self.data)):
            raise ValueError(problem)
        if problem := verifier_problem(self.verifier, used_kinds(self.verifier)):
            raise ValueError(problem)
        sets = (*self.data.train_sets.values(), *self.data.heldout_sets.values())
        other_parts = bool(self.environment.id or self.data.verifier_column or any(one.verifier for one in sets))
        if problem := reward_problem(self.verifier, other_parts=other_parts):
            raise ValueError(problem)
        if "code" in used_kinds(self.verifier) and self.verifier.code.wall_s >= self.verifier.timeout_s:
            raise ValueError(
                f"verifier.code.wall_s = {self.verifier.code.wall_s:g} must be below verifier.timeout_s = "
                f"{self.verifier.timeout_s:g}: a slow program would be Unscorable, not wrong"
            )
        overlong = self.verifier.overlong
        for key, max_tokens in (("sampling", self.sampling.max_tokens), ("eval", self.eval_sampling.max_tokens)):
            if overlong.mode == "penalty" and overlong.buffer_tokens > max_tokens:
                raise ValueError(
                    f"verifier.overlong.buffer_tokens = {overlong.buffer_tokens} must not be above {key}.max_tokens = "
                    f"{max_tokens}"
                )

    def _resolve(self) -> None:
        """Replace `auto` by what it stands for on this host."""

        def put(name: str, *, by_host: bool = True, **value: str) -> None:
            msgspec.structs.force_setattr(self, name, section := msgspec.structs.replace(getattr(self, name), **value))
            vars(section)["by_host"] = by_host

        for name in ("learner", "producer"):
            if getattr(self, name).device == "auto":
                put(name, device=available_device())
        if self.model.dtype == "auto":
            device = self.learner.device
            put("model", dtype=automatic_dtype(device), by_host=device != "cpu" or "learner.device" in self.by_host)

    @property
    def by_host(self) -> list[str]:
        """The keys that were `auto`, and may have other values on other hosts."""
        keys = ("model.dtype", "learner.device", "producer.device")
        return [key for key in keys if vars(getattr(self, key.partition(".")[0])).get("by_host")]

    @property
    def eval_sampling(self) -> Sampling:
        own, training = self.eval, self.sampling
        temperature = training.temperature if own.temperature == "auto" else own.temperature
        return Sampling(temperature, own.max_tokens or training.max_tokens, own.top_p)

    @property
    def max_length(self) -> int:
        """Largest number of tokens of a prompt and its response."""
        return self.data.max_prompt_tokens + max(self.sampling.max_tokens, self.eval.max_tokens)

    def eval_samples(self, *, curve: bool = False) -> int:
        """Return the number of samples of each prompt in an evaluation, or in one during training."""
        return 1 if self.eval.temperature == 0 else self.eval.curve_samples if curve else self.eval.samples

    def _check_evaluation(self) -> None:
        own, plain, (low, high) = self.eval, EvalSection(), VLLM_TEMPERATURES
        for key in ("top_p", "samples", "curve_samples") if own.temperature == 0 else ():
            if getattr(own, key) not in (1, getattr(plain, key)):
                raise ValueError(
                    f"eval.{key} = {getattr(own, key):g} must be 1 with eval.temperature = 0: there is only one greedy "
                    "response to a prompt"
                )
        if (
            self.producer.uses_vllm
            and own.temperature != "auto"
            and own.temperature
            and not low <= own.temperature <= high
        ):
            raise ValueError(
                f"eval.temperature = {own.temperature:g} must be 0 or lie between {low:g} and {high:g} for vLLM"
            )
        if self.run.target_accuracy and not own.every_steps:
            raise ValueError(
                f"run.target_accuracy = {self.run.target_accuracy:g} needs evaluations during training, and "
                "eval.every_steps = 0 means none; expected 1 or more"
            )

    def _check_length(self) -> None:
        run, learner, allocation = self.run, self.learner, self.allocation
        if run.steps != UNLIMITED_STEPS or run.max_generated_tokens or run.max_seconds or run.epochs:
            return
        for setting, needs_length in (
            (f'learner.schedule = "{learner.schedule}"', learner.schedule != "constant"),
            (f"learner.warmup_steps = {learner.warmup_steps:g}", 0 < learner.warmup_steps < 1),
            (
                'allocation.policy = "vi_curl"',
                allocation.policy == "vi_curl" and "full_after" not in allocation.options,
            ),
        ):
            if needs_length:
                raise ValueError(
                    f"{setting} needs run.steps, run.epochs, run.max_generated_tokens or run.max_seconds, which say "
                    "how long the run is"
                )

    def _check_environment(self) -> None:
        environment, data = self.environment, self.data
        if problem := tools_problem(environment, data):
            raise ValueError(problem)
        for key in ("train", "heldout", "train_sets", "heldout_sets", "solution_column"):
            if environment.id and getattr(data, key):
                raise ValueError(
                    f'data.{key} and environment.id = "{environment.id}" exclude each other: an environment brings its '
                    "own tasks"
                )
        if environment.timeout_s >= self.stream.progress_s:
            raise ValueError(
                f"environment.timeout_s = {environment.timeout_s:g} must be below stream.progress_s = "
                f"{self.stream.progress_s:g}, after which a rollout without a new token counts as lost"
            )

    def _check_engine(self) -> None:
        producer = self.producer
        if producer.engine_options and producer.engine != "vllm" and ":" not in producer.engine:
            raise ValueError(f'producer.engine_options are for producer.engine = "vllm", not "{producer.engine}"')
        if bool(producer.servers) != (producer.engine == "vllm-server"):
            raise ValueError(
                f"producer.servers = {list(producer.servers)} must name servers with producer.engine = "
                f'"vllm-server", and only then; producer.engine is "{producer.engine}"'
            )
        low, high = VLLM_TEMPERATURES
        if producer.uses_vllm and not low <= self.sampling.temperature <= high:
            raise ValueError(
                f"sampling.temperature = {self.sampling.temperature:g} must lie between {low:g} and {high:g}: vLLM "
                f'(producer.engine = "{producer.engine}") samples at no other'
            )
        for url in producer.servers:
            if not url.startswith(("http://", "https://")):
                raise ValueError(f'producer.servers has "{url}", expected http://HOST:PORT or https://HOST:PORT')
        if producer.weights == "nccl":
            if not producer.uses_vllm:
                raise ValueError(f'producer.weights = "nccl" is for vLLM; producer.engine is "{producer.engine}"')
            if not self.stream.nccl_address:
                raise ValueError('producer.weights = "nccl" needs stream.nccl_address, where the learner listens')
        if "learner.device" not in self.by_host:  # or else the learner checks it, on its own host
            self.check_nccl()

    def check_nccl(self) -> None:
        """Raise ValueError if a learner on this host cannot send weights as it should."""
        if self.stream.nccl_address and not _has_nccl(self.learner.device):
            raise ValueError(
                f'stream.nccl_address = "{self.stream.nccl_address}" needs a GPU at the learner; learner.device is '
                f'"{self.learner.device}"'
            )

    def _check_learner(self) -> None:
        learner = self.learner
        if not all(0 <= beta < 1 for beta in learner.betas):
            raise ValueError(f"learner.betas = {list(learner.betas)} must hold two numbers from 0 to below 1")
        if learner.publish_every > self.allocation.max_lag + 1:
            raise ValueError(
                f"learner.publish_every = {learner.publish_every} must be at most allocation.max_lag + 1 = "
                f"{self.allocation.max_lag + 1}: no batch could be sampled by weights that are new enough"
            )

    def _check_allocation(self, methods: Methods) -> None:
        a = self.allocation
        if not a.min_rollouts <= a.rollouts_per_prompt <= a.max_rollouts:
            raise ValueError(
                f"allocation.rollouts_per_prompt = {a.rollouts_per_prompt:g} must lie between "
                f"allocation.min_rollouts = {a.min_rollouts} and allocation.max_rollouts = {a.max_rollouts}"
            )
        if min(a.prior) <= 0:
            raise ValueError(f"allocation.prior = {list(a.prior)} must hold two numbers above 0")
        if ":" not in a.policy:  # reading a configuration imports no code of the user
            self.check_policy(methods.max_cost)
        self.check_estimator(single=methods.advantage.single or ":" in self.learner.advantage)

    def check_estimator(self, *, single: bool) -> None:
        """Raise ValueError if the allocation is planned for another estimator. `single` is that of the advantage."""
        a, advantage = self.allocation, self.learner.advantage
        alone = a.coefficient == "reinforce" and single
        if (advantage == "raft") != (a.coefficient in ("raft", "reinforce")) and advantage != "allocated" and not alone:
            raise ValueError(
                f'learner.advantage = "{advantage}" does not go with allocation.coefficient = "{a.coefficient}": the '
                "numbers of rollouts are planned for the estimator in use"
            )

    def check_policy(self, max_cost: int | None) -> None:
        """Raise ValueError if the allocation policy does not go with the other keys."""
        from gvm_stream.config.allocator_settings import allocator_settings  # imports numpy

        a, advantage = self.allocation, self.learner.advantage
        try:
            settings = allocator_settings(a, max_tokens=max_cost, steps=self.run.steps)
        except ValueError as error:
            raise ValueError(f"[allocation]: {error}") from error
        shares = any(own.share for own in self.data.train_sets.values())
        if shares and settings.capabilities.picks_prompts:
            raise ValueError(
                f'allocation.policy = "{a.policy}" chooses the prompts itself, so data.train_sets can have no share'
            )
        for key in self.data.feature_keys:
            given = f"data.{key} = {msgspec.json.encode(getattr(self.data, key)).decode()} has no effect"
            if not settings.learns:
                raise ValueError(f'{given} on plain counts: set allocation.estimates = "learned"')
            if self.environment.id and key != "estimates":
                raise ValueError(f"{given} with environment.id, whose tasks have no columns")
        if (settings.capabilities.design != "planned" or a.keep) and advantage != "allocated":
            raise ValueError(
                f'learner.advantage = "{advantage}" must be "allocated" when allocation.policy = "{a.policy}" stops '
                "adaptively, or with allocation.keep: only the allocator knows the coefficients"
            )


class Derived(msgspec.Struct, frozen=True):
    """Numbers that follow from a configuration."""

    rollouts_per_step: int
    """Mean number of rollouts in a training batch, if the policy keeps to the budget in rollouts."""
    most_in_flight: int
    """Largest number of rollouts that are issued and not yet trained on: (max_lag + 1) batches."""
    worst_case_lag: int
    """Largest number of batches between the oldest token of a rollout and the step that trains on it."""
    producer_slots: int
    slots_that_can_fill: int
    """Number of slots that can be in use at the same time, given that `max_lag` limits the rollouts in flight."""


def derived(config: Config) -> Derived:
    allocation = config.allocation
    from gvm_stream.config.allocator_settings import capabilities_of

    budget = step_budget(allocation)
    design = capabilities_of(allocation).design if allocation.design == "auto" else allocation.design
    exact = allocation.budget == "rollouts" and design == "planned"
    max_per_step = budget if exact else allocation.prompts_per_step * allocation.max_rollouts
    in_flight = (allocation.max_lag + 1) * max_per_step
    slots = config.run.producers * config.producer.slots
    return Derived(budget, in_flight, allocation.max_lag, slots, min(slots, in_flight))


def step_budget(allocation: AllocationSection) -> int:
    """Return the number of rollouts in one training batch."""
    return round(allocation.prompts_per_step * allocation.rollouts_per_prompt)


def _has_nccl(device: str) -> bool:
    return device.startswith("cuda")
