"""TRL's asynchronous GRPO trainer with groups of different size, up to `num_generations`."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from inspect import signature
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from msgspec import DecodeError, msgpack

from gvm_stream.allocator import BatchAllocator, Settings
from gvm_stream.allocator.statistics.grad_norm_proxy import grad_sq_norm_proxy
from gvm_stream.dependencies.private_names import require_overridden
from gvm_stream.integrations.checkpoints import load_state, save_state
from gvm_stream.integrations.features import row_features
from gvm_stream.integrations.success import Success
from gvm_stream.integrations.versions import TRL, check

check("trl", "1.20", TRL[1], "AsyncGRPOTrainer")

import trl  # noqa: E402
from trl.trainer.async_grpo_trainer import AsyncRolloutLoop, Rollout, RolloutGroup  # noqa: E402
from trl.trainer.utils import get_callable_name  # noqa: E402

from gvm_stream.integrations.migrate import migrate_async_state  # noqa: E402
from gvm_stream.integrations.row_ids import row_id  # noqa: E402
from gvm_stream.integrations.trl_settings import OF_BATCH, async_settings  # noqa: E402


class Vacant:
    """The environment of an empty place."""

    def reset(self, /, **row: Any) -> None:
        pass


class Loop(AsyncRolloutLoop):
    """Gives each prompt as many of its `num_generations` places as the allocator says. The others stay empty."""

    def __init__(self, *args: Any, state: dict[str, Any] | None = None, address: str = "", **options: Any) -> None:
        """The allocator begins with `state`. Whoever connects to the Unix socket `address` gets its present state."""
        super().__init__(*args, **options)
        self._allocator = BatchAllocator(self.config.allocation, seed=self.config.seed, leave_one_out=True)
        """TRL drops groups with equal rewards, so the baseline must give these no advantage."""
        self._logged_version = -1
        self._accepted = "", 0
        """Id and group size of the newest prompt that is to be sampled."""
        self._prompt_of, self._left = dict[int, str](), dict[int, int]()
        self._last_row = self._sampled_epoch = -1
        self._success = Success(self.config.allocation, getattr(self.config, "success", None))
        self._success.check(self.reward_func_names)
        self._parts: dict[str, Any] = {}
        if state:
            migrate_async_state(state, self.dataset)
            self._allocator.load_state_dict(state)
        if address:
            server = socket.create_server(address, family=socket.AF_UNIX)
            self._loop.add_reader(server, self._send_state, server)

    def _send_state(self, server: socket.socket) -> None:
        with server.accept()[0] as trainer, suppress(ConnectionError):
            trainer.sendall(msgpack.encode(self._allocator.state_dict() | {"by_content": True}))

    def filter_prompt(self, row_index: int, row: dict[str, Any], epoch: int) -> bool:
        prompt, allocator = [row_id(row)], self._allocator
        if allocator.settings.learns:
            allocator.describe(prompt, row_features([row], getattr(self.config, "label_columns", ())))
        self._last_row = max(self._last_row, row_index)
        needed = row_index == self._last_row and epoch != self._sampled_epoch  # TRL gives up after an empty epoch
        if not len(allocator.select(prompt, 1 if needed else None)):
            return False
        self._sampled_epoch, self._accepted = epoch, (prompt[0], int(allocator.sizes(prompt)[0]))
        return True

    def _repeat_iterator(self) -> Iterator[tuple[int, int, dict[str, Any] | None]]:
        """TRL resets and scores the last environment of its pool for every place, so an empty one finds a `Vacant`."""
        newest = left = -1
        for group, row_index, row in super()._repeat_iterator():
            if row is not None and group != newest:
                newest, (self._prompt_of[group], left) = group, self._accepted
                self._left[group] = left
            if row is not None and self.environment_factories:
                left -= 1
                pool = self._environment_pool.get(row.get("environment") if self._multi_environment else None, [])
                pool[:] = [environment for environment in pool if not isinstance(environment, Vacant)]
                if left < 0:
                    pool.append(Vacant())
            yield group, row_index, row

    async def generate_one(self, prompt: Any, tools: Any, group_id: int = 0) -> Rollout:
        self._left[group_id] -= 1
        if self._left[group_id] < 0:
            return Rollout(completion=[{"role": "assistant", "content": ""}], completion_ids=[], turns=[])
        return await super().generate_one(prompt, tools, group_id)

    async def _score_group(self, group: RolloutGroup) -> Any:
        del self._left[group.group_id]
        made = [i for i, sequences in enumerate(group.completions_sequences) if sequences]
        columns = ((field.name, getattr(group, field.name)) for field in fields(group))
        taken: dict[str, Any] = {name: [of[i] for i in made] for name, of in columns if of and isinstance(of, list)}
        taken["reward_kwargs"] = {name: [of[i] for i in made] for name, of in group.reward_kwargs.items()}
        samples = await super()._score_group(replace(group, **taken))
        del self._prompt_of[group.group_id]
        return samples

    async def _calculate_rewards(self, group: RolloutGroup) -> Any:
        rewards = await super()._calculate_rewards(group)
        self._parts = dict(zip(self.reward_func_names, rewards, strict=True))  # TRL scores one group at a time
        return rewards

    def compute_advantages(self, group: RolloutGroup) -> Any:
        ids = [self._prompt_of[group.group_id]] * len(group.rewards)
        tokens = [len(ids) for ids in group.completions_ids]
        norms = [  # the log-probs of tokens that are not trained on are 0
            sum(grad_sq_norm_proxy(np.nan_to_num(np.array(one.old_log_probs, np.float32))) for one in sequences)
            for sequences in group.completions_sequences
        ]
        won = self._success.of(group.rewards, self._parts)
        committed = self._allocator.commit(
            ids, group.rewards, tokens, grad_sq_norms=norms, successes=won, version=group.model_version
        )
        metrics = self._allocator.metrics() if self._logged_version < group.model_version else {}
        of_run = {name: value for name, value in metrics.items() if not name.startswith(OF_BATCH)}
        self._logged_version = max(self._logged_version, group.model_version)
        self._push_metrics(of_run | {"allocation/rollouts/mean": float(len(ids))})
        return committed.advantages


class AsyncGRPOTrainer(trl.AsyncGRPOTrainer):
    """TRL's `AsyncGRPOTrainer`, with groups of different size. Like TRL's, it needs a running vLLM server.

    Example:

    ```python
    from datasets import load_dataset
    from trl import AsyncGRPOConfig
    from trl.rewards import accuracy_reward
    from gvm_stream.integrations.trl import AsyncGRPOTrainer

    if __name__ == "__main__":
        trainer = AsyncGRPOTrainer(
            model="Qwen/Qwen2.5-0.5B-Instruct",
            reward_funcs=accuracy_reward,
            args=AsyncGRPOConfig(num_generations=16),
            train_dataset=load_dataset("json", data_files="train.jsonl", split="train"),  # prompt, solution
        )
        trainer.train()
    ```

    Args:
        model: The model, as in TRL.
        reward_funcs: One or several reward functions, as in TRL.
        args: TRL's configuration. `num_generations` is the largest group size.
        *more: Further positional arguments of TRL's trainer.
        allocation: The `Settings` of an allocator, whose budget is the mean group size. None or `"adaptive"` is the
            adaptive rule, with half of `num_generations`.
        label_columns: Columns with categories, such as task or level. Learned estimates use them beside the text of the
            prompts.
        success: Name of the reward function that says whether a rollout is a success. With None, their names
            tell which one it is, or else the total reward decides.
        **options: Further keyword arguments of TRL's trainer.

    Raises:
        ValueError: For options that do not fit the allocation.
    """

    loop_cls = Loop

    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: trl.AsyncGRPOConfig | None = None,
        *more: Any,
        allocation: Settings | str | None = None,
        label_columns: Sequence[str] = (),
        success: str | None = None,
        **options: Any,
    ) -> None:
        args = args or trl.AsyncGRPOConfig()
        settings = async_settings(allocation, args.num_generations)
        if label_columns and not settings.learns:
            raise ValueError(
                f'label_columns = {label_columns} has no effect on plain counts: set estimates = "learned"'
            )
        given = signature(super().__init__).bind(model, reward_funcs, args, *more, **options).arguments
        if not given.get("environment_factory") and self.loop_cls.generate_one is Loop.generate_one:
            if not reward_funcs:
                raise ValueError(f"reward_funcs = {reward_funcs}, expected a function or an environment_factory")
            functions = reward_funcs if isinstance(reward_funcs, list) else [reward_funcs]
            Success(settings, success).check([get_callable_name(function) for function in functions])
        args.label_columns, args.success = tuple(label_columns), success
        args.allocation = settings  # travels to the process of the loop
        super().__init__(model, reward_funcs, args, *more, **options)

    def _inner_training_loop(self, *args: Any, **options: Any) -> Any:
        with TemporaryDirectory(prefix="gvm-") as folder:
            self._address = f"{folder}/state"
            if self.accelerator.is_main_process:
                state = load_state(options.get("resume_from_checkpoint"))
                self.rollout_worker._loop_kwargs.update(state=state, address=self._address)
            return super()._inner_training_loop(*args, **options)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        if self.accelerator.is_main_process and (state := self._allocator_state()):
            save_state(Path(self._get_output_dir(trial), f"checkpoint-{self.state.global_step}"), state)
        super()._save_checkpoint(model, trial)

    def _allocator_state(self) -> Any:
        """Return None if the loop has failed. The weights are saved all the same, and TRL reports the failure."""
        with socket.socket(socket.AF_UNIX) as loop, suppress(OSError, DecodeError):
            loop.settimeout(self.args.rollout_worker_timeout)
            loop.connect(self._address)
            with loop.makefile("rb") as stream:
                return msgpack.decode(stream.read())
        return None


require_overridden(Loop, AsyncGRPOTrainer)
