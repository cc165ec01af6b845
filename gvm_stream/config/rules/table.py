"""Every rule about settings, by the moment at which it is applied.

A rule is a generator that yields a sentence for each conflict, with the key, its value and what was expected. Only the
first sentence is shown, so a rule may rely on those above it. To add one, write it in the file of its subject, and give
it a line in the first of these stages that knows enough:

| Stage | It knows | Applied by |
|---|---|---|
| `on_loading` | the keys | every `Config`, also that of a stored run |
| `with_estimators` | the advantage and the loss | `on_loading`; `load_methods` again, for classes of the user |
| `before_start` | the devices and packages of this machine | `preflight` |
| `with_models` | the small files of the models | `preflight` |
| `with_user_classes` | the user's policy and advantage | `preflight`, and the broker |
| `warnings` | the keys | `preflight`, which logs all sentences and continues |

A stored run must still load, so a rule that one may break belongs in `before_start`. No rule imports torch. The bounds
of a single key stand at its field, and the allocator library checks its own `Settings`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from gvm_stream.config import Config
from gvm_stream.config.rollout_cost import max_cost
from gvm_stream.config.rules import allocation, data, engine, learner, model, rewards, run
from gvm_stream.config.rules.unused import unused_keys
from gvm_stream.estimators.base import Advantage
from gvm_stream.estimators.losses import Loss
from gvm_stream.models.files import max_positions, text_settings


def on_loading(config: Config) -> Iterator[str]:
    yield from learner.ranges(config)
    yield from allocation.variance_target(config)
    advantage, loss = learner.built_in_estimators(config.learner)
    yield from with_estimators(config, advantage, loss)
    yield from allocation.ranges(config)
    if ":" not in config.allocation.policy:  # loading imports no code of the user
        length = config.sampling.max_tokens
        extra_tokens = sum(advantage.extra_answers(length).token_limits(length))
        yield from allocation.policy(config, max_cost(config, extra_tokens))
    yield from allocation.coefficient(config, single=advantage.single or ":" in config.learner.advantage)
    yield from engine.connection(config)
    if "learner.device" not in config.by_host:  # or else only the learner's host knows the device
        yield from engine.nccl(config)
    yield from run.evaluation(config)
    yield from run.length(config)
    yield from run.heartbeat(config)
    if config.environment.multi_turn:
        yield from data.environment(config)
    if not config.environment.id:
        yield from data.sources(config.data)
        yield from data.layout(config.data)
    yield from rewards.verifiers(config)
    yield from rewards.parts(config.verifier)
    yield from rewards.success(config)
    yield from rewards.limits(config)


def with_estimators(config: Config, advantage: Advantage, loss: Loss) -> Iterator[str]:
    yield from data.solutions(config)
    if advantage.extra_answers(config.sampling.max_tokens).count:
        yield from learner.single_turn(config)
    yield from learner.demonstrations(config, advantage)
    yield from learner.advantage_and_loss(config, advantage, loss)
    yield from learner.subsampling(config, loss)
    yield from learner.teacher(config, loss)


def before_start(config: Config) -> Iterator[str]:
    yield from learner.optimisation(config.learner)
    yield from learner.weights_folder(config.learner)
    yield from engine.nccl(config)
    if config.producer.uses_vllm:
        yield from engine.vllm_options(config.producer.engine_options)
    yield from model.revisions(config)
    yield from rewards.judge_budget(config)


def with_models(config: Config, models: Mapping[str, str]) -> Iterator[str]:
    """`models` has the source of each model that the learner loads, by its key. Unavailable files break no rule."""
    yield from model.quantization(config, models)
    for key, source in models.items():
        yield from model.files(key, source)
        yield from model.float16(config, key, source)
    yield from model.room(config, max_positions(text_settings(config.model.source)))
    yield from data.chat_template(config)
    yield from data.images(config)
    yield from model.attention(config)
    yield from model.adapter(config)
    yield from engine.linear_attention(config)
    yield from engine.adapters(config)
    yield from engine.kept_tokens(config)


def with_user_classes(config: Config, advantage: Advantage, rollout_cost: int | None) -> Iterator[str]:
    """`advantage` is of the base class if the user's is not on this machine."""
    yield from allocation.policy(config, rollout_cost)
    yield from allocation.coefficient(config, single=advantage.single or type(advantage) is Advantage)


def warnings(config: Config) -> Iterator[str]:
    yield from unused_keys(config)
    yield from allocation.variance_budget(config)
