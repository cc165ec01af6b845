"""The configuration of a run: one frozen struct per section, in which every key has its default, bounds and meaning.

Each section has a module of its name. `config/file.py` reads files, and `config/rules/` finds conflicts.
`derived` returns numbers that follow from a configuration. This package imports nothing heavy.
"""

from __future__ import annotations

import msgspec

from gvm_stream.common.gpu_info import automatic_dtype
from gvm_stream.config.allocation import AllocationSection as AllocationSection
from gvm_stream.config.data import DataSection as DataSection
from gvm_stream.config.data import HeldoutSet as HeldoutSet
from gvm_stream.config.data import ReasoningGymSection as ReasoningGymSection
from gvm_stream.config.data import TrainSet as TrainSet
from gvm_stream.config.environment import EnvironmentSection as EnvironmentSection
from gvm_stream.config.eval import EvalSection as EvalSection
from gvm_stream.config.learner import Aggregate as Aggregate
from gvm_stream.config.learner import LearnerSection as LearnerSection
from gvm_stream.config.learner import available_device
from gvm_stream.config.metrics import MetricsSection as MetricsSection
from gvm_stream.config.metrics import TrackerName as TrackerName
from gvm_stream.config.model import ModelSection as ModelSection
from gvm_stream.config.producer import ProducerSection as ProducerSection
from gvm_stream.config.rules import refuse
from gvm_stream.config.run import BUDGETS as BUDGETS
from gvm_stream.config.run import UNLIMITED_STEPS as UNLIMITED_STEPS
from gvm_stream.config.run import RunSection as RunSection
from gvm_stream.config.sampling import VLLM_TEMPERATURES as VLLM_TEMPERATURES
from gvm_stream.config.sampling import Sampling as Sampling
from gvm_stream.config.sampling import SamplingSection as SamplingSection
from gvm_stream.config.section import Section as Section
from gvm_stream.config.stream import StreamSection as StreamSection
from gvm_stream.config.verifier import CodeSection as CodeSection
from gvm_stream.config.verifier import HttpSection as HttpSection
from gvm_stream.config.verifier import MathSection as MathSection
from gvm_stream.config.verifier import NumericSection as NumericSection
from gvm_stream.config.verifier import OverlongSection as OverlongSection
from gvm_stream.config.verifier import PatternSection as PatternSection
from gvm_stream.config.verifier import VerifierKind as VerifierKind
from gvm_stream.config.verifier import VerifierSection as VerifierSection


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
        from gvm_stream.config.rules.table import on_loading  # imports numpy

        self._resolve()
        if self.environment.agent:
            msgspec.structs.force_setattr(self, "data", msgspec.structs.replace(self.data, whole_rows=True))
        elif self.data.whole_rows:
            raise ValueError("data.whole_rows = true is for an agent; expected environment.agent with it")
        refuse(on_loading(self), ValueError)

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
        max_tokens = own.max_tokens or training.max_tokens
        if own.top_p < 1 or temperature == 0:
            return Sampling(temperature, max_tokens, own.top_p)
        return training.effective._replace(temperature=temperature, max_tokens=max_tokens)

    @property
    def evaluates(self) -> bool:
        """Whether any key asks for held-out prompts."""
        data = self.data
        return bool(data.heldout_share or data.heldout or data.heldout_sets or self.environment.heldout_args)

    @property
    def evaluates_greedily_too(self) -> bool:
        return self.eval.greedy and self.eval.temperature != 0

    @property
    def sends_adapters(self) -> bool:
        """Whether the learner publishes its LoRA adapter in place of merged weights."""
        return self.producer.weights == "adapter" or bool(self.model.quantized)

    @property
    def max_length(self) -> int:
        """Largest number of tokens of a prompt and its response."""
        return self.data.max_prompt_tokens + max(self.sampling.max_tokens, self.eval.max_tokens)

    def eval_samples(self, *, curve: bool = False) -> int:
        """Return the number of samples of each prompt in an evaluation, or in one during training."""
        return 1 if self.eval.temperature == 0 else self.eval.curve_samples if curve else self.eval.samples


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

    budget, capabilities = step_budget(allocation), capabilities_of(allocation)
    exact = allocation.budget == "rollouts" and capabilities.design == "planned" and not allocation.has_target
    max_per_step = budget if exact else allocation.prompts_per_step * allocation.max_rollouts
    in_flight = (allocation.max_lag + 1) * capabilities.max_draws * max_per_step
    slots = config.run.producers * config.producer.slots
    return Derived(budget, in_flight, allocation.max_lag, slots, min(slots, in_flight))


def step_budget(allocation: AllocationSection) -> int:
    """Return the number of rollouts in one training batch."""
    return round(allocation.prompts_per_step * allocation.usual_group)
