"""verl's V1 trainer with as many rollouts for each prompt as it needs, configured in verl's YAML alone:

    trainer.v1.sampler.custom_sampler.path=pkg://gvm_stream.integrations.verl
    trainer.v1.sampler.custom_sampler.name=Sampler          # SamplerAsync in the asynchronous modes
    actor_rollout_ref.rollout.agent.agent_loop_manager_class=gvm_stream.integrations.verl.Manager
    algorithm.adv_estimator=gvm_stream

`actor_rollout_ref.rollout.n` is the mean number of rollouts of a prompt. `trainer.v1.sampler.sampler_kwargs` takes
other fields of `gvm_stream.allocator.Settings`, such as `max_rollouts`. With `policy=adaptive` or `elimination`, the
trainer reads more prompts than it needs, and the allocator selects among them, unless their order is the user's.

verl makes all three in one process, which has one allocator: the manager asks it how many rollouts the next prompts
should get, the sampler tells it the rewards of each batch, and the estimator makes the advantages. Where verl
has no hook, the sampler wraps a method of the trainer.
"""

from __future__ import annotations

import json
import math
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import blake2b
from pathlib import Path
from statistics import mean
from typing import Any, ClassVar

import numpy as np

from gvm_stream.allocator import BatchAllocator, Rollouts
from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.published.coefficients import of_planned_group
from gvm_stream.dependencies.private_names import require_overridden
from gvm_stream.integrations.checkpoints import load_state, save_state
from gvm_stream.integrations.features import NESTING_COLUMNS, SOURCE_COLUMNS, row_features
from gvm_stream.integrations.success import Success
from gvm_stream.integrations.versions import check

check("verl", "0.9", "0.10")

import torch  # noqa: E402
import transfer_queue  # noqa: E402
from tensordict import TensorDict  # noqa: E402
from transfer_queue import KVBatchMeta  # noqa: E402
from verl.trainer.ppo.core_algos import register_adv_est  # noqa: E402
from verl.trainer.ppo.v1.agent_loop_tq import AgentLoopManagerTQ  # noqa: E402
from verl.trainer.ppo.v1.replay_buffer import ReplayBuffer, ReplayBufferAsync  # noqa: E402
from verl.utils.checkpoint.checkpoint_manager import find_latest_ckpt_path  # noqa: E402
from verl.utils.tensordict_utils import index_select_tensor_dict  # noqa: E402

from gvm_stream.integrations.verl_options import (  # noqa: E402
    OWN_ESTIMATOR,
    needs_leave_one_out,
    read_options,
    selects_prompts,
)
from gvm_stream.integrations.verl_sizes import fit_mini_batches  # noqa: E402


class Run:
    """State that the manager, the sampler and the advantage estimator share."""

    allocator: BatchAllocator
    success: Success
    prompt_of: ClassVar[dict[str, str]] = {}
    """Maps the uid that verl gives to a group to a name of its prompt that is the same in every epoch."""
    weight_of: ClassVar[dict[str, float]] = {}
    """Weight of the rollouts of each group in the newest batch."""
    won: ClassVar[dict[tuple[str, int], bool]] = {}
    """Whether each rollout of the newest batch is a success, by its group and number."""
    advantage_of: ClassVar[dict[str, Floats]] = {}
    """Advantages of each group's rollouts, if their baseline is the estimated pass rate of the adaptive rule."""
    keys: ClassVar[Sequence[str]] = ()
    """Keys of the rows whose advantages are being made. verl does not pass them to an estimator."""


def rollouts_of(keys: Sequence[str]) -> dict[str, dict[int, list[int]]]:
    """Return the rows of each rollout of each group, in the order in which they were begun. A rollout has a row for
    each output of its agent loop, and the last has its reward."""
    found: dict[str, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    parts = enumerate(key.rsplit("_", 2) for key in keys)
    for group, number, _, row in sorted((uid, int(number), int(output), row) for row, (uid, number, output) in parts):
        found[group][number].append(row)
    return found


def read_rewards(keys: list[str]) -> tuple[Floats, Bools]:
    """Return the reward of each row and whether it is a success. Raise ValueError if the named part is missing."""
    part, parts = Run.success.part, {}
    fields = ["rm_scores"] if part is None else ["rm_scores", "extra_fields"]
    data = transfer_queue.kv_batch_get(keys=keys, partition_id="train", select_fields=fields)
    if part is not None:
        scores = [getattr(extra, "data", extra).get("reward_extra_info", {}) for extra in data["extra_fields"]]
        for score in scores:
            Run.success.check(score)
        parts[part] = [score[part] for score in scores]
    rewards = np.array([float(row.sum()) for row in data["rm_scores"]])
    return rewards, Run.success.of(rewards, parts)


def introduce(prompts: TensorDict) -> list[str]:
    """Return the names of these prompts, and give the allocator their features."""
    chats = [list(messages) for messages in prompts["raw_prompt"]]
    golds = prompts["reward_model"] if "reward_model" in prompts else [None] * len(chats)
    texts = [json.dumps(task, sort_keys=True, default=str) for task in zip(chats, golds, strict=True)]
    names = [blake2b(text.encode(), digest_size=12).hexdigest() for text in texts]
    if Run.allocator.settings.learns:
        columns = {name: list(prompts[name]) for name in (*SOURCE_COLUMNS, *NESTING_COLUMNS) if name in prompts}
        rows = ({"prompt": chat} | {name: cells[i] for name, cells in columns.items()} for i, chat in enumerate(chats))
        Run.allocator.describe(names, row_features(rows))
    return names


def selected(
    fetch: Callable[..., TensorDict], data: Any, num_prompts: int | None = None, *args: Any, **options: Any
) -> TensorDict:
    """Return the trainer's next prompts, selected from as many as the allocator wants to see."""
    count = data.train_batch_size if num_prompts is None else num_prompts
    wanted, chunk = Run.allocator.candidates_for(count), data.get("gen_batch_size") or data.train_batch_size
    candidates = fetch(chunk * math.ceil(wanted / chunk), *args, **options)
    names = introduce(candidates)
    rows = list({name: i for i, name in enumerate(names)}.values())  # candidates may span several epochs
    rows = rows if len(rows) >= count else list(range(len(names)))
    chosen = Run.allocator.select([names[i] for i in rows], count)
    return index_select_tensor_dict(candidates, [rows[i] for i in chosen])


def save_checkpoint(save: Callable[..., Any], trainer: Any, *args: Any, **options: Any) -> Any:
    folder = Path(trainer.config.trainer.default_local_dir, f"global_step_{trainer.global_steps}")
    save_state(folder, {"allocator": Run.allocator.state_dict(), "prompt_of": Run.prompt_of})
    return save(*args, **options)


def batch_multiple(
    multiple: Callable[..., int], trainer: Any, usual: int, dp_size: int, *args: Any, **options: Any
) -> int:
    """Let mini-batches grow and shrink with the groups of this batch. With their `usual` size, one rollout more than
    usual would be filled up to a further step of the optimizer."""
    ref_ranks = 0
    if trainer.use_reference_policy and not trainer.ref_in_actor:
        ranks = trainer.ref_policy_wg._query_dispatch_info("ref")  # plain numbers before verl 0.10
        ref_ranks = 1 + max(getattr(rank, "dp_rank", rank) for rank in ranks)
    whole = fit_mini_batches(trainer, usual, len(Run.weight_of), len(Run.won), dp_size, ref_ranks)
    return math.lcm(whole, multiple(dp_size, *args, **options))


def weighted(
    compute: Callable[..., KVBatchMeta], estimator: str, batch: KVBatchMeta, *args: Any, **options: Any
) -> KVBatchMeta:
    """Make the advantages of a batch. Those of verl's estimators get the weight of their group."""
    Run.keys = batch.keys
    batch = compute(batch, *args, **options)
    Run.keys = ()
    if estimator == OWN_ESTIMATOR:
        return batch
    where = {"keys": batch.keys, "partition_id": batch.partition_id}
    plain = transfer_queue.kv_batch_get(**where, select_fields=["advantages"])["advantages"]
    rows = [row * Run.weight_of.get(key.split("_")[0], 0.0) for key, row in zip(batch.keys, plain, strict=True)]
    fields = TensorDict({"advantages": torch.nested.as_nested_tensor(rows, layout=torch.jagged)}, len(rows))
    transfer_queue.kv_batch_put(**where, fields=fields)
    return batch


class Manager(AgentLoopManagerTQ):
    """Sets the number of rollouts of each prompt of a training batch. verl creates it, beside a `Sampler`.

    Example:

    ```text
    +actor_rollout_ref.rollout.agent.agent_loop_manager_class=gvm_stream.integrations.verl.Manager
    +trainer.v1.sampler.sampler_kwargs.policy=adaptive
    algorithm.adv_estimator=gvm_stream
    ```

    Args:
        config: verl's configuration. `actor_rollout_ref.rollout.n` is the mean group size, and
            `trainer.v1.sampler.sampler_kwargs` has fields of `Settings`.
        *args: Further positional arguments of verl's manager.
        **options: Further keyword arguments of verl's manager.

    Raises:
        ValueError: For an option of verl that is incompatible with the allocator.
    """

    def __init__(self, config: Any, *args: Any, **options: Any) -> None:
        super().__init__(config, *args, **options)
        trainer = config.trainer
        settings, Run.success = read_options(config)
        seed, Run.prompt_of, Run.advantage_of = config.data.get("seed") or 0, {}, {}
        Run.allocator = BatchAllocator(settings, seed=seed, leave_one_out=needs_leave_one_out(config))
        folder = trainer.resume_from_path if trainer.resume_mode == "resume_path" else None
        if trainer.resume_mode == "auto":
            folder = find_latest_ckpt_path(trainer.default_local_dir)
        if state := load_state(folder):
            Run.allocator.load_state_dict(state["allocator"])
            Run.prompt_of = state["prompt_of"]

    def generate_sequences(self, prompts: TensorDict, *args: Any, **options: Any) -> None:
        """Start the rollouts of a batch, with the allocator's group sizes unless it is for validation.

        Args:
            prompts: verl's batch, with one row for each prompt.
            *args: Further positional arguments of verl's method.
            **options: Further keyword arguments of verl's method.
        """
        if "validate" not in prompts:
            if "__rollout_n__" in prompts:
                warnings.warn("the column __rollout_n__ has no effect: the allocator sets group sizes", stacklevel=1)
            names, budget = introduce(prompts), Run.allocator.settings.budget
            Run.prompt_of.update(zip(prompts["uid"], names, strict=True))
            # verl pads a batch of another size than usual, so a batch that stays whole gets exactly the usual number.
            filtered = (self.config.algorithm.get("filter_groups") or {}).get("enable")
            whole = len(names) >= max(2, self.config.data.train_batch_size) and not filtered
            total = round(budget.rollouts * len(names)) if whole and isinstance(budget, Rollouts) else None
            prompts["__rollout_n__"] = torch.from_numpy(Run.allocator.sizes(names, total))
        super().generate_sequences(prompts, *args, **options)


class Learning(ReplayBuffer):
    """Tells the allocator the results of each training batch, and of the groups that verl leaves out."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        if isinstance(self, ReplayBufferAsync) == (self.trainer_mode == "sync"):
            raise ValueError(
                f"trainer.v1.sampler.custom_sampler.name = {type(self).__name__} with trainer.v1.trainer_mode = "
                f"{self.trainer_mode}: expected Sampler for sync and SamplerAsync for the other modes"
            )
        if trainer := getattr(self.refill_fn, "__self__", None):
            self._take_options(trainer)
            self._wrap(trainer)

    def _take_options(self, trainer: Any) -> None:
        """Take the options that verl passes to its own samplers only."""
        config = trainer.config
        self.filter_groups_metric = trainer._resolve_filter_groups_metric()
        if "poll_interval" in config.trainer.v1.sampler:
            self.poll_interval = config.trainer.v1.sampler.poll_interval
        self.sync_refill_failed_groups = config.trainer.v1.sampler.sync_refill_failed_groups
        self.train_batch_size, self.gen_batch_size = config.data.train_batch_size, 1  # refills are read one by one
        if self.filter_groups_metric:
            self.max_inflight_gen_batches = config.algorithm.filter_groups.get("max_inflight_gen_batches", 1)
        self._validate_mode_config()

    def _wrap(self, trainer: Any) -> None:
        config, roles = trainer.config, trainer.config.actor_rollout_ref
        settings, _ = read_options(config)  # the manager is made only after the models are loaded
        if selects_prompts(config, settings):
            trainer._next_train_batch = partial(selected, trainer._next_train_batch, config.data)
        trainer._save_checkpoint = partial(save_checkpoint, trainer._save_checkpoint, trainer)
        trainer._compute_advantage = partial(weighted, trainer._compute_advantage, config.algorithm.adv_estimator)
        trainer._get_required_batch_multiple = partial(
            batch_multiple, trainer._get_required_batch_multiple, trainer, roles.actor.ppo_mini_batch_size
        )

    def sample(
        self, global_steps: int, partition_id: str, *args: Any, **options: Any
    ) -> tuple[KVBatchMeta, dict[str, Any]]:
        batch, metrics = super().sample(global_steps, partition_id, *args, **options)
        if partition_id == "train":
            sizes = [len(rollouts) for rollouts in rollouts_of(batch.keys).values()]
            metrics |= {name: value for name, value in Run.allocator.metrics().items() if "token_share" not in name}
            metrics |= {f"allocation/rollouts/{of.__name__}": of(sizes) for of in (min, max, mean)}
        return batch, metrics

    def _materialize_batch(self, partition_id: str, uids: list[str], *args: Any, **options: Any) -> KVBatchMeta:
        if partition_id == "train":
            Run.weight_of, Run.won, advantage_of = self._commit(uids)
            Run.advantage_of = {} if Run.allocator.leave_one_out else advantage_of
        return super()._materialize_batch(partition_id, uids, *args, **options)

    def _clear_groups(self, partition_id: str, uids: set[str], *args: Any, **options: Any) -> None:
        if partition_id == "train":
            self._commit(uids)
        super()._clear_groups(partition_id, uids, *args, **options)

    def _commit(self, uids: Iterable[str]) -> tuple[dict[str, float], dict[tuple[str, int], bool], dict[str, Floats]]:
        """Return the weights of these groups, and the successes and advantages of their rollouts, as `Run` has them."""
        # A group from a checkpoint without the allocator's state counts as a prompt of its own.
        names, tags = {uid: Run.prompt_of.pop(uid, uid) for uid in uids}, self.partitions["train"]
        keys = [key for key in tags if key.split("_")[0] in names]
        if not keys:
            return {}, {}, {}
        rewards, successes = read_rewards(keys)
        groups, versions = rollouts_of(keys), self.prompt_global_steps["train"]
        # A call to the allocator has one version, and a batch may have a prompt twice.
        calls: dict[tuple[int, int], list[str]] = defaultdict(list)
        copies: Counter[str] = Counter()
        for group in groups:
            calls[versions[group], copies[names[group]]].append(group)
            copies[names[group]] += 1
        weight_of, won, advantage_of = {}, {}, {}
        for (version, _), together in sorted(calls.items()):
            rollouts = [rows for group in together for rows in groups[group].values()]
            last = [rows[-1] for rows in rollouts]
            committed = Run.allocator.commit(
                [names[group] for group in together for _ in groups[group]],
                rewards[last],
                [sum(tags[keys[row]]["response_len"] for row in rows) for rows in rollouts],
                successes=successes[last],
                version=version,
            )
            ends = np.cumsum([len(groups[group]) for group in together])[:-1]
            by_group = zip(together, *(np.split(values, ends) for values in committed), strict=True)
            for group, advantages, weights in by_group:
                advantage_of[group], weight_of[group] = advantages, float(weights.max())
                won.update({(group, number): bool(successes[rows[-1]]) for number, rows in groups[group].items()})
        return weight_of, won, advantage_of


class Sampler(Learning):
    """Tells the allocator the rewards of each batch in verl's synchronous mode. verl creates it, beside a `Manager`.

    Example:

    ```text
    trainer.v1.trainer_mode=sync
    trainer.v1.sampler.custom_sampler.path=pkg://gvm_stream.integrations.verl
    trainer.v1.sampler.custom_sampler.name=Sampler
    ```
    """


class SamplerAsync(Learning, ReplayBufferAsync):
    """The same as `Sampler`, for the modes `colocate_async` and `separate_async`.

    Example:

    ```text
    trainer.v1.trainer_mode=separate_async
    trainer.v1.sampler.custom_sampler.path=pkg://gvm_stream.integrations.verl
    trainer.v1.sampler.custom_sampler.name=SamplerAsync
    ```
    """


@register_adv_est(OWN_ESTIMATOR)
def advantages(
    token_level_rewards: torch.Tensor, response_mask: torch.Tensor, index: Any, **_: Any
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the allocator's coefficient of each response on its tokens, twice: as advantages and as returns."""
    scores = token_level_rewards.sum(dim=-1).double().cpu().numpy()
    found, settings = np.zeros(len(scores)), Run.allocator.settings
    for group, rollouts in rollouts_of(Run.keys or [f"{uid}_{row}_0" for row, uid in enumerate(index)]).items():
        if group not in Run.weight_of:  # verl fills up batches with empty rows
            continue
        rewards = scores[[rows[-1] for rows in rollouts.values()]]
        won = np.array([Run.won[group, number] for number in rollouts]) if Run.keys else settings.succeeded(rewards)
        coefficients = of_planned_group(settings.coefficient, settings.keep, rewards, won)
        own = Run.advantage_of.get(group, Run.weight_of[group] * len(rollouts) * coefficients)
        for rows, advantage in zip(rollouts.values(), own, strict=True):
            found[rows] = advantage
    by_token = torch.from_numpy(found).to(token_level_rewards)[:, None] * response_mask
    return by_token, by_token


require_overridden(Learning)
