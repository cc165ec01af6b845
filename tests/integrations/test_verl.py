"""verl's own classes with the allocator: configuration, TransferQueue, the worker of the agent loops, advantages.

`ops/check_verl.py` installs verl beside the packages of this environment and runs this file. The one thing that is
missing without a GPU is the engine, in whose place `Worker` writes down responses, and the actor.
"""

from __future__ import annotations

import asyncio
import math
import os
import uuid
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
import pytest

from gvm_stream.config import VerifierSection
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.verify.reward_function import row_context
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support.host_rewards import SHAPES

os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # on Linux, too, this keeps Ray to the loopback address
pytest.importorskip("verl", reason="ops/check_verl.py installs it")
hide_unmatched()

import ray  # noqa: E402
import torch  # noqa: E402
import transfer_queue  # noqa: E402
from hydra import compose, initialize_config_module  # noqa: E402
from omegaconf import OmegaConf  # noqa: E402
from tensordict import TensorDict  # noqa: E402
from torchdata.stateful_dataloader import StatefulDataLoader  # noqa: E402
from verl.experimental.agent_loop.agent_loop import AgentLoopOutput  # noqa: E402
from verl.single_controller.base import worker as workers  # noqa: E402
from verl.trainer.ppo.v1.agent_loop_tq import AgentLoopWorkerTQ  # noqa: E402
from verl.trainer.ppo.v1.trainer_base import PPOTrainer  # noqa: E402
from verl.utils import tensordict_utils  # noqa: E402
from verl.utils.dataset.rl_dataset import collate_fn  # noqa: E402
from verl.utils.import_utils import load_class_from_fqn  # noqa: E402
from verl.workers.engine.utils import prepare_micro_batches  # noqa: E402

from gvm_stream.integrations.checkpoints import STATE  # noqa: E402
from gvm_stream.integrations.verl import Manager, Run  # noqa: E402
from gvm_stream.integrations.verl_options import KWARGS  # noqa: E402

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
    "+trainer.v1.sampler.sampler_kwargs.policy=neyman",
]


class Worker(AgentLoopWorkerTQ.__ray_metadata__.modified_class):
    """verl's worker without a server: a response is right with the rate of its prompt, and 3 tokens long."""

    processor = reward_loop_worker_handles = None
    distillation_enabled = False
    rewards, outputs, failing = (0.0, 1.0), (1, 1), ()
    """The reward and the number of outputs of a wrong and of a right response, and the prompts that raise."""

    def __init__(self, config: object) -> None:
        self.config, self.background_tasks = config, set()
        self.chance = np.random.default_rng(0)

    async def _run_agent_loop(self, params, *, trajectory, trace, **row):
        prompt = int(row["raw_prompt"][0]["content"])
        if prompt in self.failing:
            raise RuntimeError("the tool is broken")
        won = bool(self.chance.random() < RATES[prompt])
        output = AgentLoopOutput(
            prompt_ids=[1],
            response_ids=[2] * 3,
            response_mask=[1] * 3,
            reward_score=self.rewards[won],
            metrics={},
            extra_fields={"reward_extra_info": {"acc": won}},
        )
        await self._agent_loop_postprocess([output] * self.outputs[won], False, **row)

    def remote(self, chunk: TensorDict) -> object:
        async def run() -> None:
            await type(self).generate_sequences(self, chunk)
            await asyncio.gather(*self.background_tasks)

        return ray.put(asyncio.run(run()))


@pytest.fixture(scope="module")
def config():
    with initialize_config_module("verl.trainer.config", version_base=None):
        config = compose("ppo_trainer", SETTINGS)
    # Even without a dashboard and usage reports, that server would ask the metadata addresses of clouds.
    with patch("ray._private.node.Node.start_api_server"):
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


def ranks(count: int, copies: int = 1) -> list[object]:
    """Return what workers say of their data-parallel ranks, of which each has `copies` for parts of the sequence."""
    info = getattr(workers, "DispatchInfo", lambda rank, _: rank)
    return [info(rank, not copy) for rank in range(count) for copy in range(copies)]


class Trainer(PPOTrainer):
    """verl's trainer with batches of 4 out of 8 prompts, started in the order of `main_ppo`."""

    on_step_end = on_sample_end = None

    def __init__(self, config, options) -> None:
        config = config.copy()
        usual = {"data.train_batch_size": 4, "data.gen_batch_size": 1, "actor_rollout_ref.actor.ppo_mini_batch_size": 2}
        for key, value in (usual | options).items():
            OmegaConf.update(config, key, value, force_add=True)
        super().__init__(config)
        self.replay_buffer.poll_interval = 0.05
        rows = [{"raw_prompt": [{"role": "user", "content": str(i)}], "index": i, "data_source": "x"} for i in range(8)]
        self.train_dataloader = StatefulDataLoader(rows, config.data.gen_batch_size, collate_fn=collate_fn)
        self.train_dataloader_it, self.tokenizer = None, SimpleNamespace(eos_token_id=0)
        self.actor_rollout_wg = Mock(_dispatch_info={"actor": ranks(2)})
        self.actor_rollout_wg.update_actor.return_value = {"metrics": {"mfu": [0.0]}}
        self.ref_in_actor = True
        self._load_checkpoint()
        self.worker, self.agent_loop_manager = Worker(config), Manager(config, None)
        self.agent_loop_manager.agent_loop_workers = [SimpleNamespace(generate_sequences=self.worker)]

    def trained(self, *, submit: bool = True) -> list[SimpleNamespace]:
        """Make a step, and return its groups with the values of each rollout."""
        self.global_steps += 1
        if submit:
            self._add_batch_to_generate()
        size = self.config.data.train_batch_size
        batch, self.metrics = self.replay_buffer.sample(self.global_steps, "train", size)
        batch = self._update_actor(self._compute_advantage(self._balance_batch(batch, {}), {}), {})
        self.updates = len(batch) / batch.extra_info["mini_batch_size"]
        fields = ["advantages", "rm_scores", "raw_prompt"]
        data = transfer_queue.kv_batch_get(keys=batch.keys, partition_id="train", select_fields=fields)
        transfer_queue.kv_clear(keys=batch.keys, partition_id="train")
        groups = {}
        for key, advantages, scores, chat in zip(batch.keys, *(data[name] for name in fields), strict=True):
            if key.startswith("pad"):
                assert not advantages.any()
            elif key.endswith("_0"):
                rate = RATES[int(chat[0]["content"])]
                group = groups.setdefault(key.split("_")[0], SimpleNamespace(rate=rate, advantages=[], rewards=[]))
                group.advantages.append(float(advantages[0]))
                group.rewards.append(float(scores.sum()))
        return list(groups.values())


def empty_queue() -> None:
    if keys := list((transfer_queue.kv_list() or {}).get("train", ())):
        transfer_queue.kv_clear(keys=keys, partition_id="train")


@pytest.fixture(autouse=True)
def _fresh(config) -> None:
    empty_queue()


ASYNC = {"trainer.v1.trainer_mode": "colocate_async", "trainer.v1.sampler.custom_sampler.name": "SamplerAsync"}


@pytest.mark.parametrize(("chunk", "policy"), [(1, "elimination"), (2, "elimination"), (1, "adaptive")])
def test_the_trainer_reads_more_prompts_than_it_needs_and_samples_those_with_signal(config, chunk, policy) -> None:
    options = {f"{KWARGS}.policy": policy, "data.train_batch_size": 2, "data.gen_batch_size": chunk}
    trainer = Trainer(config, options)
    steps = [trainer.trained() for _ in range(20)]
    assert {sum(len(group.rewards) for group in step) for step in steps} == {16}
    assert sum(group.rate == 0.5 for step in steps for group in step) >= 32  # of 40; 20 in the order of the data


def prompts_of(trainer: Trainer, steps: int) -> list[list[int]]:
    """Return the prompts that each step has sampled."""
    with patch.object(trainer, "_submit_batch_to_rollout", wraps=trainer._submit_batch_to_rollout) as submit:
        [trainer.trained() for _ in range(steps)]
    return [[int(chat[0]["content"]) for chat in call.args[0]["raw_prompt"]] for call in submit.call_args_list]


@pytest.mark.parametrize("policy", ["adaptive", "elimination"])
def test_rows_that_are_not_shuffled_are_trained_on_in_their_order(config, policy: str) -> None:
    with pytest.warns(UserWarning, match=f"with data.shuffle = False, .* policy '{policy}' only sets their group"):
        trainer = Trainer(config, {f"{KWARGS}.policy": policy, "data.shuffle": False})
    assert prompts_of(trainer, 4) == [[0, 1, 2, 3], [4, 5, 6, 7]] * 2


@pytest.mark.parametrize("mode", [{}, ASYNC], ids=["sync", "async"])
def test_an_own_loader_lasts_as_many_steps_as_without_the_allocator(config, mode) -> None:
    ended = pytest.importorskip("verl.utils.dataset.dataloader", reason="it is new in verl 0.10").DataLoaderExhausted
    with pytest.warns(UserWarning, match="with data.custom_dataloader, all prompts are trained on in their order"):
        trainer = Trainer(config, {f"{KWARGS}.policy": "adaptive", "data.custom_dataloader": {"_target_": "x"}, **mode})
    assert prompts_of(trainer, 2) == [[0, 1, 2, 3], [4, 5, 6, 7]]
    with pytest.raises(ended):
        trainer.trained()


def test_group_sizes_in_the_data_are_warned_of(config) -> None:
    trainer = Trainer(config, {})
    for row in trainer.train_dataloader.dataset:
        row["__rollout_n__"] = 3
    with pytest.warns(UserWarning, match="__rollout_n__ has no effect"):
        trainer.trained()


def test_the_interval_of_polling_is_the_configured_one(config) -> None:
    trainer = Trainer(config, {"trainer.v1.sampler.poll_interval": 0.25})
    assert trainer._build_replay_buffer().poll_interval == 0.25


@pytest.mark.parametrize(
    ("policy", "n", "given"), [("neyman", 4, 8), ("adaptive", 8, 3), ("adaptive", 12, None), ("neyman", 32, None)]
)
def test_the_mean_group_size_is_the_given_one_and_groups_differ(config, policy: str, n: int, given: int | None) -> None:
    kwargs = {"policy": policy} | ({"budget": {"type": "rollouts", "rollouts": given}} if given else {})
    config = config.copy()
    config.trainer.v1.sampler.sampler_kwargs = kwargs
    trainer = Trainer(config, {"actor_rollout_ref.rollout.n": n, "data.train_batch_size": 8, "data.shuffle": False})
    sizes = [len(group.rewards) for group in [trainer.trained() for _ in range(3)][-1]]
    assert min(sizes) < np.mean(sizes) == (given or n)


def test_a_budget_in_tokens_limits_a_batch(config) -> None:
    trainer = Trainer(
        config, {f"{KWARGS}.budget": {"type": "tokens", "tokens": 12, "rollouts": 8}, "data.train_batch_size": 8}
    )
    groups = [trainer.trained() for _ in range(3)][-1]
    assert np.mean([3 * len(group.rewards) for group in groups]) == pytest.approx(12, abs=1.5)


def divide(rows: int, count: int, micro: int, dynamic: bool, together: int) -> None:
    """Divide rows among `count` ranks and into micro-batches, by the functions that verl's engines call."""
    data = TensorDict({"input_ids": torch.ones(rows, 4), "attention_mask": torch.ones(rows, 4, dtype=int)}, rows)
    own = tensordict_utils.chunk_tensordict(data, count)[0]
    tensordict_utils.assign_non_tensor(
        own, use_dynamic_bsz=dynamic, micro_batch_size_per_gpu=micro, max_token_len_per_gpu=4
    )
    assert len(prepare_micro_batches(own, num_batches_divided_by=together)[0]) % together == 0  # as for Megatron


@pytest.mark.parametrize("seed", range(8))
def test_verl_can_divide_every_batch_and_the_updates_are_no_more_than_usual(config, seed: int) -> None:
    chance = np.random.default_rng(seed)

    def pick(*values):
        return values[chance.integers(len(values))]

    def check(rows: int, mini: int) -> None:
        assert rows % mini == 0
        divide(mini, actor_ranks, micro, dynamic, together)
        if not bypass or reference == "adapter":
            divide(rows, actor_ranks, old_micro, dynamic, together)
        if reference == "model":
            divide(rows, ref_ranks, ref_micro, ref_dynamic, ref_together)

    for _ in range(6):
        n, usual, updates = pick(2, 5, 8), pick(4, 8, 16), pick(1, 2, 3, 4)
        actor_ranks, ref_ranks, micro, old_micro, ref_micro = (
            pick(1, 2, 8),
            pick(2, 4, 8),
            pick(1, 2, 4),
            pick(3, 4, 8),
            pick(2, 5, 8),
        )
        dynamic, ref_dynamic, bypass = (pick(False, False, True) for _ in range(3))
        reference, together, ref_together = pick("", "adapter", "model", "model"), pick(1, 1, 2, 3), pick(1, 1, 2)
        roles = {
            "actor": {"ppo_mini_batch_size": usual, "ppo_micro_batch_size_per_gpu": micro, "use_dynamic_bsz": dynamic},
            "rollout": {"n": n, "log_prob_micro_batch_size_per_gpu": old_micro},
            "ref": {"log_prob_micro_batch_size_per_gpu": ref_micro, "log_prob_use_dynamic_bsz": ref_dynamic},
        }
        for role, stages in (("actor", together), ("ref", ref_together)):
            roles[role]["megatron"] = {
                "pipeline_model_parallel_size": stages,
                "virtual_pipeline_model_parallel_size": 2 if stages > 1 else None,
            }
        roles["actor"]["use_kl_loss"] = bool(reference)
        trainer = Trainer(config, {"actor_rollout_ref": roles, "algorithm.rollout_correction.bypass_mode": bypass})
        trainer.ref_in_actor = reference == "adapter"
        trainer.ref_policy_wg = Mock(_query_dispatch_info={"ref": ranks(ref_ranks, 8 // ref_ranks)}.get)
        groups, equal = usual * updates, usual * updates * n
        sizes = [
            (groups, equal, 1),
            *((groups - pick(0, 1), int(chance.integers(equal // 2, 2 * equal)), pick(1, 1, 3)) for _ in range(5)),
        ]
        for finished, rollouts, outputs in sizes:
            Run.weight_of, Run.won = dict.fromkeys(range(finished)), dict.fromkeys(range(rollouts))
            multiple = trainer._get_required_batch_multiple(actor_ranks)
            rows = multiple * math.ceil(rollouts * outputs / multiple)
            check(rows, mini := n * trainer.config.actor_rollout_ref.actor.ppo_mini_batch_size)
            assert rows // mini <= updates or outputs > 1
            if (finished, rollouts, outputs) == sizes[0] and (rows, mini) != (equal, usual * n):
                with pytest.raises((AssertionError, ValueError)):  # sizes that verl could divide would have stayed
                    check(equal, usual * n)


@pytest.mark.parametrize(
    "options",
    [{}, ASYNC, {"algorithm.adv_estimator": "grpo"}, {"algorithm.filter_groups.enable": True}],
    ids=["sync", "async", "grpo", "filtered"],
)
def test_the_adaptive_rule_has_its_own_baseline_where_verl_allows_that_and_resumes(config, tmp_path, options) -> None:
    own = not any(key.startswith("algorithm") for key in options)
    options = options | {f"{KWARGS}.policy": "adaptive", "trainer.default_local_dir": str(tmp_path)}
    trainer = Trainer(config, options | {"actor_rollout_ref.rollout.n": 3})
    groups = [group for _ in range(6) for group in trainer.trained()]
    assert any(abs(sum(group.advantages)) > 1e-3 for group in groups) == own
    for group in groups:
        assert (np.diff(np.take(group.advantages, np.argsort(group.rewards))) > -1e-6).all()
    assert {"allocation/rollouts/mean", "allocation/prompts/solved"} <= trainer.metrics.keys()
    trainer._save_checkpoint()
    saved = Run.allocator.state_dict()["adaptive"]["calls"]
    empty_queue()
    Trainer(config, options)
    assert Run.allocator.state_dict()["adaptive"]["calls"] == saved


@pytest.mark.parametrize("constant", [0.0, 1.0])
def test_a_reward_that_has_died_gives_no_advantage(config, constant: float) -> None:
    trainer = Trainer(config, {f"{KWARGS}.policy": "adaptive", "actor_rollout_ref.rollout.n": 3})
    assert any(any(group.advantages) for _ in range(6) for group in trainer.trained())
    trainer.worker.rewards = constant, constant
    assert not any(any(group.advantages) for _ in range(3) for group in trainer.trained())


@pytest.mark.parametrize("mode", [{}, ASYNC | {"algorithm.filter_groups.metric": "acc"}], ids=["sync", "async"])
def test_filtered_groups_are_replaced_and_learned_from_and_the_updates_stay_as_many(config, mode) -> None:
    trainer = Trainer(config, {"algorithm.filter_groups.enable": True, **mode})
    totals = []
    for _ in range(4):
        groups = trainer.trained()
        totals.append(sum(len(group.rewards) for group in groups))
        assert [len(set(group.rewards)) for group in groups] == [2] * 4
        assert trainer.updates == 2
    assert max(totals) > 32
    sizes = Run.allocator.sizes(Run.allocator.state_dict()["ids"])
    assert max(sizes[[0, 1, 6, 7]]) < 6
    assert not Run.prompt_of


@pytest.mark.parametrize(("refill", "count"), [(True, 4), (False, 3)])
def test_failed_groups_are_replaced_on_request(config, refill: bool, count: int) -> None:
    trainer = Trainer(config, {"trainer.v1.sampler.sync_refill_failed_groups": refill})
    trainer.worker.failing = (1,)
    assert len(trainer.trained()) == count
    assert not Run.prompt_of


@pytest.mark.parametrize("how", ["auto", "resume_path", "without state"])
def test_an_asynchronous_run_resumes_with_finished_and_unfinished_groups(config, tmp_path, how: str) -> None:
    options = {**ASYNC, "trainer.default_local_dir": str(tmp_path)}
    trainer = Trainer(config, options)
    trainer.trained()
    trainer._add_prompts_to_generate(2)
    trainer.worker.remote = lambda _: ray.put(None)
    trainer._add_prompts_to_generate(2)
    trainer._save_checkpoint()
    saved, folder = Run.allocator.state_dict(), tmp_path / "global_step_1"
    empty_queue()
    if how == "resume_path":
        options = {**ASYNC, "trainer.resume_mode": how, "trainer.resume_from_path": str(folder)}
    elif how == "without state":
        (folder / STATE).unlink()
    trainer = Trainer(config, options)
    assert (Run.allocator.state_dict() == saved) == (how != "without state")
    assert trainer._reissue_inflight_prompts() == 2
    groups = trainer.trained(submit=False)
    assert sorted((group.rate, any(group.advantages)) for group in groups) == [(0.5, True)] * 2 + [(1, False)] * 2
    assert (Run.allocator.state_dict()["ids"] == saved["ids"]) == (how != "without state")


@pytest.mark.parametrize(
    ("estimator", "by_std"),
    [
        ("gvm_stream", True),
        ("grpo", True),
        ("grpo", False),
        ("grpo_vectorized", True),
        ("rloo", True),
        ("rloo_vectorized", True),
    ],
)
def test_groups_count_alike_with_every_estimator(config, estimator: str, by_std: bool) -> None:
    options = {"algorithm.adv_estimator": estimator, "algorithm.norm_adv_by_std_in_grpo": by_std}
    trainer = Trainer(config, {"data.train_batch_size": 12, "actor_rollout_ref.rollout.n": 4, **options})  # some twice
    trainer.worker.outputs = (1, 3) if estimator in ("gvm_stream", "grpo") else (1, 1)
    groups = trainer.trained() + trainer.trained()
    assert len({len(group.rewards) for group in groups}) > 1
    for group in groups:
        rewards, n = np.array(group.rewards), len(group.rewards)
        divisor = (n - 1) / n if "grpo" not in estimator else rewards.std(ddof=1) + 1e-6 if by_std else 1
        assert group.advantages == pytest.approx(4 / n * (rewards - rewards.mean()) / divisor, abs=1e-4)


def test_keep_limits_the_rollouts_that_are_trained_on(config) -> None:
    groups = Trainer(config, {f"{KWARGS}.keep": 2}).trained()
    assert sorted(np.count_nonzero(group.advantages) for group in groups) == [0, 0, 2, 2]


@pytest.mark.parametrize("shape", SHAPES)
def test_shaped_rewards_are_allocated_and_trained_on_by_their_meaning(config, shape: str, recwarn) -> None:
    wrong, right, part, threshold = SHAPES[shape]
    options = {f"{KWARGS}.success": part, f"{KWARGS}.success_threshold": threshold}
    trainer = Trainer(config, {f"{KWARGS}.coefficient": "raft", **options})
    trainer.worker.rewards = wrong, right
    for group in trainer.trained():
        assert [value > 0 for value in group.advantages] == np.isclose(group.rewards, right).tolist()
    trainer = Trainer(config, options)
    trainer.worker.rewards = wrong, right
    for group in [trainer.trained() for _ in range(3)][-1]:
        assert (len(group.rewards) > 8) == (group.rate == 0.5)
    assert not [warning for warning in recwarn if KWARGS in str(warning.message)]


def test_a_guess_at_success_is_warned_of_once_and_a_missing_part_is_named(config) -> None:
    trainer = Trainer(config, {})
    trainer.worker.rewards = 1.0, 2.0
    with pytest.warns(UserWarning, match=f"set {KWARGS}.success or {KWARGS}.success_threshold") as said:
        [trainer.trained() for _ in range(2)]
    assert sum(KWARGS in str(warning.message) for warning in said) == 1
    with pytest.raises(ValueError, match="success = 'accuracy' must name exactly one part of the reward: acc"):
        Trainer(config, {f"{KWARGS}.success": "accuracy"}).trained()


@pytest.mark.parametrize(
    "options",
    [
        {"trainer.use_v1": False},
        {"trainer.v1.sampler.poll_interval": 0},
        {"trainer.v1.trainer_mode": "colocate_async"},
        {"trainer.v1.sampler.custom_sampler.name": "SamplerAsync"},
        {"trainer.v1.sampler.custom_sampler": {"path": None}},
        {"actor_rollout_ref.rollout.agent.agent_loop_manager_class": None},
        {"actor_rollout_ref.rollout.n": 1},
        {"algorithm.adv_estimator": "grpo_passk"},
        {"algorithm.adv_estimator": "grpo", f"{KWARGS}.keep": 2},
        {"algorithm.use_kl_in_reward": True, f"{KWARGS}.coefficient": "raft"},
        {"critic.enable": True},
        {"reward.reward_model.enable_resource_pool": False, "reward.reward_model.enable": True},
        {"skip.rollout_tq.enable": True},
    ],
    ids="-".join,
)
def test_what_cannot_work_is_refused_by_name(config, options) -> None:
    with pytest.raises(ValueError, match=f"{next(iter(options))} = "):
        Trainer(config, options)


@pytest.mark.parametrize(
    ("function", "right", "rewards"),
    [
        (":default_compute_score", "#### 42", (1, 0)),
        (".gsm8k:compute_score", "#### 42", (1, 0)),
        (".math_reward:compute_score", "\\boxed{42}", (1, 0)),
        (".math_batch:compute_score_batched", "\\boxed{42}", (1, 0)),
        (".math_dapo:compute_score", "Answer: 42", (1, -1)),
        (".prime_math:compute_score", "\\boxed{42}", (1, 0)),
    ],
)
def test_the_reward_functions_that_verl_ships_run_in_the_stream(function: str, right: str, rewards) -> None:
    settings = VerifierSection(kind="python", function=f"verl.utils.reward_score{function}")
    row = {"data_source": "openai/gsm8k", "reward_model": {"ground_truth": "42"}, "extra_info": {"index": 0}}
    columns = row_context(settings, row, "6*7=")
    items = [VerifyItem(answer="42", response=text, columns=columns) for text in (right, right.replace("42", "41"))]
    verdicts = [judge(settings, item) for item in items]
    assert [(v.reward, v.accepted, v.guessed) for v in verdicts] == [(reward, reward > 0, False) for reward in rewards]
