"""Released properties and functions that the package no longer uses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor
    from transformers import PreTrainedModel

    from gvm_stream.allocator.arrays import Ints
    from gvm_stream.allocator.estimates.population import Population
    from gvm_stream.allocator.estimates.table import Estimates
    from gvm_stream.allocator.ledger import Ledger
    from gvm_stream.allocator.open_group import PlannedGroup
    from gvm_stream.allocator.planner import GroupPlanner
    from gvm_stream.allocator.policies.stopping_rule import StoppingRule
    from gvm_stream.allocator.prompts import Prompts
    from gvm_stream.config import Config, LearnerSection
    from gvm_stream.estimators.base import Advantage
    from gvm_stream.estimators.losses import Loss
    from gvm_stream.methods import Methods
    from gvm_stream.producers.engines.base import Completion, Float32, Request
    from gvm_stream.verify.verdict import VerifyItem


def _methods(config: Config) -> Methods:
    from gvm_stream.methods import load_methods

    return load_methods(config, "none")


most_cost = property(lambda config: _methods(config).max_cost)
extra_answers = property(lambda config: _methods(config).advantage.extra_answers(config.sampling.max_tokens))


def learning_rate(learner: LearnerSection, step: int, steps: int) -> float:
    from gvm_stream.learner.optimizers.lr_schedule import rate_scale

    return learner.base_lr * rate_scale(learner, step, steps)


def parameter_energies(logprobs: Tensor, parameters: Sequence[Tensor]) -> Tensor:
    import torch

    gradients = (torch.autograd.grad(total, parameters, retain_graph=True) for total in logprobs)
    return torch.stack([torch.stack([g.float().square().sum() for g in parts]).sum() for parts in gradients])


def attempt_of(ledger: Ledger, rollout_id: int) -> int | None:
    item = ledger.item(rollout_id)
    return None if item is None else item.attempt


def last_version(estimates: Estimates, prompts: Ints) -> Ints:
    """Return the policy version of the latest group [len(prompts)], or -1 if there was none."""
    from gvm_stream.allocator.estimates.table import VERSION

    versions: Ints = estimates._table[prompts, VERSION].astype("int64")
    return versions


def learned_estimates(*, memory: tuple[float, float], prior: tuple[float, float], max_tokens: int | None) -> Estimates:
    from gvm_stream.allocator.estimates.table import Estimates

    return Estimates(memory=memory, prior=prior, learn_prior=False, change_point=0, max_tokens=max_tokens, learned=True)


def population_of(estimates: Estimates) -> Population:
    return estimates.population


def plan_step(
    planner: GroupPlanner, prompts: Prompts, step: int, version: int, busy: Callable[[int], bool]
) -> list[PlannedGroup]:
    return planner.plan_batch(prompts, step, version, busy)


def expected_rollouts(rule: StoppingRule, p: float) -> float:
    """Return the mean number of rollouts that the rule samples at success probability `p`."""
    return sum(paths * p**s * (1 - p) ** f * (s + f) for (s, f), paths in rule.ends.items())


def choose(
    advantage: str, advantage_options: dict[str, Any], loss: str, loss_options: dict[str, Any]
) -> tuple[Advantage, Loss]:
    from gvm_stream.estimators.base import ADVANTAGES
    from gvm_stream.estimators.choice import check_pair
    from gvm_stream.estimators.losses import LOSSES

    chosen = ADVANTAGES.make(advantage, advantage_options), LOSSES.make(loss, loss_options)
    check_pair(advantage, chosen[0], loss, chosen[1])
    return chosen


def merged_weights(model: PreTrainedModel) -> dict[str, Tensor]:
    """Return all weights at once, by their usual names, with the adapter added."""
    from gvm_stream.models.adapters import iter_weights, plain_name

    frozen = {plain_name(name): tensor for name, tensor in model.state_dict().items() if ".lora_" not in name}
    return frozen | dict(iter_weights(model))


def learner_logprobs(model: PreTrainedModel, request: Request, completion: Completion) -> Float32:
    """Return the log-probs of a response, float32 [T], as the learner computes them for its loss."""
    import torch

    from gvm_stream.models.forward import response_logprobs
    from gvm_stream.models.packing import micro_batch
    from gvm_stream.sample import Sample

    batch = micro_batch([Sample.of(request.prompt_tokens, completion.tokens, completion.logprobs)])
    with torch.no_grad():
        logprobs: Float32 = response_logprobs(model, batch, request.temperature)[0].float().numpy()
    return logprobs[: len(completion.tokens)]


def find_choice(answer: str) -> tuple[str, str]:
    """Return the option letter and the rule that found it, or an empty string and the reason why there is none."""
    from gvm_stream.config import MathSection
    from gvm_stream.verify.choice import _only_letter
    from gvm_stream.verify.extraction.extract import LETTER, extract

    return _only_letter(extract(answer, MathSection(), "", LETTER))


def needed_columns(path: str, row: Mapping[str, object]) -> str:
    from gvm_stream.config import VerifierSection
    from gvm_stream.verify.reward_function import row_context

    return row_context(VerifierSection(function=path), row, "")


transcript_parts = property(lambda transcript: (transcript.tokens, transcript.logprobs, transcript.spans))


def balance(rows: Sequence[Any], ranks: Any) -> list[Any]:  # noqa: ANN401
    """Return this rank's rows. The longest rows are assigned first, each to the rank with the fewest tokens so far."""
    tokens, mine = [0] * ranks.size, []
    for row in sorted(rows, key=lambda row: row.tokens.size, reverse=True):
        idlest = tokens.index(min(tokens))
        tokens[idlest] += row.tokens.size
        if idlest == ranks.rank:
            mine.append(row)
    return mine


def compares_completions(path: str, item: VerifyItem, options: Mapping[str, object]) -> bool:
    """Return whether a function that takes lists gives other rewards to responses that come together than to each
    alone. That of a function which draws at random is not compared."""
    from msgspec.structs import replace

    from gvm_stream.verify.reward_function import _binding, _row, call, results, without_loop

    if not _binding(path, tuple(_row(item)), tuple(options)).batched:
        return False
    responses = [item.response, item.response, "I do not know.", f"Let me think about it step by step. {item.response}"]
    items = [replace(item, response=response) for response in responses]
    alone, again = ([call(path, one, options) for one in items] for _ in range(2))
    return alone == again != without_loop(results(path, items, options, {}))


def as_overrides(keys: Mapping[str, object]) -> list[str]:
    from gvm_stream.config.printing import toml_value

    return [f"{key}={toml_value(value)}" for key, value in keys.items()]
