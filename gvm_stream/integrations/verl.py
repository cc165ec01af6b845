"""verl's V1 trainer with as many rollouts for each prompt as it needs, configured in verl's YAML alone:

    trainer.v1.sampler.custom_sampler.path=pkg://gvm_stream.integrations.verl
    trainer.v1.sampler.custom_sampler.name=Sampler          # SamplerAsync in the asynchronous modes
    actor_rollout_ref.rollout.agent.agent_loop_manager_class=gvm_stream.integrations.verl.Manager
    algorithm.adv_estimator=gvm_stream

`actor_rollout_ref.rollout.n` is the mean number of rollouts of a prompt. `trainer.v1.sampler.sampler_kwargs` takes
other fields of `gvm_stream.allocator.Settings`, such as `max_rollouts`. With `policy=elimination`, the trainer reads
more prompts than it needs, and the allocator selects among them.

verl makes all three in one process, which has one allocator: the manager asks it how many rollouts the next prompts
should get, the sampler tells it the rewards of each batch, and the estimator makes the advantages.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, ClassVar

import msgspec
import numpy as np

from gvm_stream.allocator import BatchAllocator, Settings
from gvm_stream.allocator.coefficients import FIXED
from gvm_stream.integrations.features import prompt_features
from gvm_stream.integrations.versions import check

check("verl", "0.9", "0.9")

import torch  # noqa: E402
import transfer_queue  # noqa: E402
from omegaconf import OmegaConf  # noqa: E402
from tensordict import TensorDict  # noqa: E402
from transfer_queue import KVBatchMeta  # noqa: E402
from verl.trainer.ppo.core_algos import register_adv_est  # noqa: E402
from verl.trainer.ppo.v1.agent_loop_tq import AgentLoopManagerTQ  # noqa: E402
from verl.trainer.ppo.v1.replay_buffer import ReplayBuffer, ReplayBufferAsync  # noqa: E402
from verl.utils.tensordict_utils import index_select_tensor_dict  # noqa: E402


class Run:
    """What the three parts share."""

    allocator: BatchAllocator
    prompt_of: ClassVar[dict[str, str]] = {}
    """Maps the uid that verl gives to a group to a name of its prompt that is the same in every epoch."""
    weight_of: ClassVar[dict[str, float]] = {}
    """Weight of the rollouts of each group in the newest batch."""


def introduce(prompts: TensorDict) -> list[str]:
    """Return the names of these prompts, and give the allocator their features."""
    chats = [list(messages) for messages in prompts["raw_prompt"]]
    texts = [json.dumps(chat, sort_keys=True, default=str) for chat in chats]
    names = [blake2b(text.encode(), digest_size=12).hexdigest() for text in texts]
    if Run.allocator.settings.learns:
        labels = {name: list(prompts[name]) for name in ("data_source", "ability") if name in prompts}
        Run.allocator.describe(names, prompt_features(chats, labels))
    return names


def selected(fetch: Callable[[int], TensorDict], data: Any, num_prompts: int | None = None) -> TensorDict:
    """Return the trainer's next prompts, selected from as many as the allocator wants to see."""
    count = data.train_batch_size if num_prompts is None else num_prompts
    wanted, chunk = Run.allocator.candidates_for(count), data.get("gen_batch_size") or data.train_batch_size
    candidates = fetch(chunk * math.ceil(wanted / chunk))
    names = introduce(candidates)
    rows = list({name: i for i, name in enumerate(names)}.values())  # candidates may span several epochs
    rows = rows if len(rows) >= count else list(range(len(names)))
    chosen = Run.allocator.select([names[i] for i in rows], count)
    return index_select_tensor_dict(candidates, [rows[i] for i in chosen])


class Manager(AgentLoopManagerTQ):
    """Says how many rollouts each prompt of a training batch gets."""

    def __init__(self, config: Any, *args: Any, **options: Any) -> None:
        super().__init__(config, *args, **options)
        reward = config.reward.reward_model
        if reward.enable and not reward.enable_resource_pool:
            raise ValueError(
                "reward.reward_model shares its GPUs with the trainer and judges batches too late for the allocator: "
                "set reward.reward_model.enable_resource_pool=True"
            )
        self._mean = config.actor_rollout_ref.rollout.n
        chosen = OmegaConf.to_container(config.trainer.v1.sampler.sampler_kwargs, resolve=True)
        if unknown := chosen.keys() - set(Settings.__struct_fields__):
            raise ValueError(f"trainer.v1.sampler.sampler_kwargs has no {', '.join(sorted(unknown))}")
        budget = {"type": "rollouts", "rollouts": self._mean}
        Run.allocator = BatchAllocator(msgspec.convert({"budget": budget, **chosen}, Settings), seed=0)

    def generate_sequences(self, prompts: TensorDict) -> None:
        if "validate" not in prompts:
            names = introduce(prompts)
            Run.prompt_of.update(zip(prompts["uid"], names, strict=True))
            # verl pads a batch of another size than usual, so a whole batch gets exactly the usual number.
            total = self._mean * len(names) if len(names) > 1 else None
            prompts["__rollout_n__"] = torch.from_numpy(Run.allocator.sizes(names, total))
        super().generate_sequences(prompts)


class Learning(ReplayBuffer):
    """Tells the allocator the results of each training batch."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        if (options.get("sampler_kwargs") or {}).get("policy") == "elimination":
            trainer = self.refill_fn.__self__  # verl has no hook between its data loader and its queue
            trainer._next_train_batch = partial(selected, trainer._next_train_batch, trainer.config.data)

    def sample(self, global_steps: int, partition_id: str, batch_size: int) -> tuple[KVBatchMeta, dict[str, Any]]:
        batch, metrics = super().sample(global_steps, partition_id, batch_size)
        if partition_id == "train":
            data = transfer_queue.kv_batch_get(keys=batch.keys, partition_id=partition_id, select_fields=["rm_scores"])
            groups = [key.split("_")[0] for key in batch.keys]
            _, weights = Run.allocator.settle(
                [Run.prompt_of[group] for group in groups],
                [float(scores.sum()) for scores in data["rm_scores"]],
                [tag["response_len"] for tag in batch.tags],
                version=global_steps,
            )
            Run.weight_of = dict(zip(groups, weights.tolist(), strict=True))
            sizes = np.unique(groups, return_counts=True)[1]
            metrics |= {"allocation/rollouts/min": int(sizes.min()), "allocation/rollouts/max": int(sizes.max())}
            for group in set(groups):
                del Run.prompt_of[group]
        return batch, metrics


class Sampler(Learning):
    """For `trainer.v1.trainer_mode=sync`."""


class SamplerAsync(Learning, ReplayBufferAsync):
    """For the other modes."""


@register_adv_est("gvm_stream")
def advantages(
    token_level_rewards: torch.Tensor, response_mask: torch.Tensor, index: Any, **_: Any
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the allocator's coefficient of each response on its tokens, twice: as advantages and as returns."""
    scores = token_level_rewards.sum(dim=-1).double().cpu().numpy()
    found = np.zeros(len(scores))
    for group in set(index):
        rows = np.flatnonzero(index == group)
        coefficients = FIXED[Run.allocator.settings.coefficient](scores[rows])
        found[rows] = Run.weight_of.get(group, 0.0) * len(rows) * coefficients  # verl fills up batches with empty rows
    advantage = torch.from_numpy(found).to(token_level_rewards)[:, None] * response_mask
    return advantage, advantage
