"""verl's own classes with the allocator: configuration, TransferQueue, the worker of the agent loops, advantages.

`ops/check_verl.py` installs verl beside the packages of this environment and runs this file. The one thing that is
missing without a GPU is the engine, in whose place `Worker` writes down responses.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest

from gvm_stream.unmatched import hide_unmatched

pytest.importorskip("verl", reason="ops/check_verl.py installs it")
hide_unmatched()

import ray  # noqa: E402
import torch  # noqa: E402
import transfer_queue  # noqa: E402
from hydra import compose, initialize_config_module  # noqa: E402
from tensordict import TensorDict  # noqa: E402
from verl.trainer.ppo.v1.agent_loop_tq import AgentLoopWorkerTQ  # noqa: E402
from verl.trainer.ppo.v1.trainer_base import PPOTrainer  # noqa: E402
from verl.utils import tensordict_utils  # noqa: E402
from verl.utils.dataset.rl_dataset import collate_fn  # noqa: E402
from verl.utils.import_utils import load_class_from_fqn  # noqa: E402

pytestmark = [pytest.mark.stream, pytest.mark.filterwarnings("ignore")]

RATES = (0.0, 0.0, 0.5, 0.5, 0.5, 0.5, 1.0, 1.0)
SETTINGS = [
    "trainer.v1.trainer_mode=sync",
    "transfer_queue.backend.SimpleStorage.num_data_storage_units=1",
    "actor_rollout_ref.rollout.n=8",
    f"data.train_batch_size={len(RATES)}",
    "trainer.v1.sampler.custom_sampler.path=pkg://gvm_stream.integrations.verl",
    "trainer.v1.sampler.custom_sampler.name=Sampler",
    "+actor_rollout_ref.rollout.agent.agent_loop_manager_class=gvm_stream.integrations.verl.Manager",
    "algorithm.adv_estimator=gvm_stream",
    "+trainer.v1.sampler.sampler_kwargs.max_rollouts=16",
]


class Worker(AgentLoopWorkerTQ.__ray_metadata__.modified_class):
    """verl's worker without a server: a response is right with the rate of its prompt, and 3 tokens long."""

    def __init__(self, config: object) -> None:
        self.config, self.background_tasks = config, set()
        self.chance = np.random.default_rng(0)

    async def _run_agent_loop(self, params, *, trajectory, session_id, uid, raw_prompt, **_):
        scores = torch.zeros(3)
        scores[-1] = float(self.chance.random() < RATES[int(raw_prompt[0]["content"])])
        await transfer_queue.async_kv_batch_put(
            keys=[f"{uid}_{session_id}_0"],
            fields=TensorDict({"rm_scores": torch.nested.as_nested_tensor([scores], layout=torch.jagged)}, [1]),
            tags=[{"status": "success", "prompt_len": 1, "response_len": 3, "seq_len": 4}],
            partition_id="train",
        )

    def remote(self, chunk: TensorDict) -> object:
        async def run() -> None:
            await type(self).generate_sequences(self, chunk)
            await asyncio.gather(*self.background_tasks)

        return ray.put(asyncio.run(run()))


@pytest.fixture(scope="module")
def config():
    with initialize_config_module("verl.trainer.config", version_base=None):
        config = compose("ppo_trainer", SETTINGS)
    ray.init(num_cpus=8, include_dashboard=False, log_to_driver=False)
    transfer_queue.init(config.transfer_queue)
    yield config
    transfer_queue.close()
    ray.shutdown()


def test_an_unknown_setting_is_refused(config) -> None:
    misspelt = config.copy()
    misspelt.trainer.v1.sampler.sampler_kwargs = {"max_rolouts": 4}
    with pytest.raises(ValueError, match="sampler_kwargs has no max_rolouts"):
        load_class_from_fqn(config.actor_rollout_ref.rollout.agent.agent_loop_manager_class)(misspelt, None)


@pytest.mark.parametrize(("mode", "name"), [("sync", "Sampler"), ("colocate_async", "SamplerAsync")])
def test_prompts_get_as_many_rollouts_as_they_need_and_count_alike(config, mode: str, name: str) -> None:
    config = config.copy()
    config.trainer.v1.sampler.custom_sampler.name = name
    trainer = SimpleNamespace(config=config, trainer_mode=mode, _add_prompts_to_generate=None)
    sampler = PPOTrainer._build_replay_buffer(trainer)
    sampler.poll_interval = 0.05
    manager_class = config.actor_rollout_ref.rollout.agent.agent_loop_manager_class
    manager = load_class_from_fqn(manager_class)(config=config, llm_client=None)
    worker = Worker(config)
    manager.agent_loop_workers = [SimpleNamespace(generate_sequences=worker)]
    for step in range(1, 6):
        ids = [str(uuid.uuid4()) for _ in RATES]
        prompts = np.empty(len(RATES), object)
        prompts[:] = [[{"role": "user", "content": str(i)}] for i in range(len(RATES))]
        batch = tensordict_utils.get_tensordict(
            {"uid": np.array(ids, object), "raw_prompt": prompts, "index": np.arange(len(RATES))}
        )
        tensordict_utils.assign_non_tensor_data(batch, "global_steps", step)
        tags = [{"is_prompt": True, "status": "pending", "global_steps": step} for _ in RATES]
        transfer_queue.kv_batch_put(keys=ids, partition_id="train", tags=tags)
        manager.generate_sequences(batch)
        made, metrics = sampler.sample(global_steps=step, partition_id="train", batch_size=len(RATES))
        groups = [key.split("_")[0] for key in made.keys]
        transfer_queue.kv_clear(keys=made.keys, partition_id="train")
        assert len(groups) == 8 * len(RATES)  # what verl trains on without filling up
    sizes = [Counter(groups)[name] for name in ids]
    assert max(sizes[:2] + sizes[6:]) < 8 < min(sizes[2:6])
    assert metrics["allocation/rollouts/max"] == max(sizes)

    from verl.trainer.ppo.core_algos import get_adv_estimator_fn

    index = np.array([*groups, "pad"], object)
    rewards = torch.zeros(len(index), 3)
    rewards[::2, -1] = 1.0
    mask = torch.ones(len(index), 3)
    advantages, _ = get_adv_estimator_fn("gvm_stream")(rewards, mask, index=index, config=None)
    assert advantages[-1].tolist() == [0.0] * 3
    for name in ids:
        rows = index == name
        assert advantages[rows].sum().item() == pytest.approx(0, abs=1e-4)
        share = rewards[rows, -1].mean().item()
        size = rows.sum()
        spread = (advantages[rows, 0] * rewards[rows, -1]).sum().item()
        assert spread == pytest.approx(8 * share * (1 - share) * size / (size - 1), rel=1e-4)


@pytest.mark.parametrize("chunk", [1, 2])
def test_the_trainer_reads_more_prompts_than_it_needs_and_samples_those_with_signal(config, chunk: int) -> None:
    config = config.copy()
    config.trainer.v1.sampler.sampler_kwargs = {"policy": "elimination"}
    config.data = {"train_batch_size": 2, "gen_batch_size": chunk}
    trainer = type("Trainer", (PPOTrainer,), dict.fromkeys(PPOTrainer.__abstractmethods__))
    trainer = trainer.__new__(trainer)
    trainer.config, trainer.trainer_mode, trainer.train_dataloader_it = config, "sync", None
    rows = [{"raw_prompt": [{"role": "user", "content": str(i)}], "index": i, "data_source": "x"} for i in range(8)]
    trainer.train_dataloader = torch.utils.data.DataLoader(rows, chunk, collate_fn=collate_fn)
    sampler = trainer._build_replay_buffer()
    sampler.poll_interval = 0.05
    manager = load_class_from_fqn(config.actor_rollout_ref.rollout.agent.agent_loop_manager_class)(config, None)
    worker, sampled = Worker(config), []

    def remote(prompts: TensorDict) -> object:
        sampled.extend(RATES[i] for i in prompts["index"])
        return worker.remote(prompts)

    manager.agent_loop_workers = [SimpleNamespace(generate_sequences=SimpleNamespace(remote=remote))]
    trainer.agent_loop_manager = manager
    for trainer.global_steps in range(1, 21):
        trainer._add_batch_to_generate()
        made, _ = sampler.sample(global_steps=trainer.global_steps, partition_id="train", batch_size=2)
        transfer_queue.kv_clear(keys=made.keys, partition_id="train")
        assert len(made.keys) == 16
    assert sampled.count(0.5) >= 32  # of 40; 20 in the order of the data
