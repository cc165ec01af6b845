"""The allocator's part in each generation batch of TRL's trainer.

It plans the rows before TRL samples them, and replaces TRL's advantages afterwards. The batch is committed once the
gradient norms are known, which may be only after the loss has seen every rollout.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
import trl
from accelerate.utils import gather_object
from transformers.trainer_utils import get_last_checkpoint

from gvm_stream.allocator import FixedGroups, Settings
from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.integrations import trl_advantages
from gvm_stream.integrations.checkpoints import load_state, save_state
from gvm_stream.integrations.row_ids import row_id
from gvm_stream.integrations.success import Success
from gvm_stream.integrations.trl_hooks import GENERATE, LOGPROBS, SCORE, misfit, replaced, results_of
from gvm_stream.integrations.trl_norms import grad_sq_norms, norms_before_loss
from gvm_stream.integrations.trl_rows import Rows
from gvm_stream.integrations.trl_settings import OF_BATCH

PLACE = "allocation_place"
"""Key of a batch with the index of each rollout before TRL shuffles them."""


class AllocatingTrainer(trl.GRPOTrainer):
    def __init__(self, settings: Settings, rows: Rows, success: Success, /, *args: Any, **options: Any) -> None:
        self._settings, self._rows, self._success = settings, rows, success
        self._adaptive = settings.capabilities.meets_target
        self._begun, self._sampling, self._resumed = False, False, dict[str, Any]()
        self._loaded: set[str] = set()
        """Hashes of the batches that the data loader has delivered for this step."""
        self._norms: dict[int, float] | None = None
        """Squared gradient norms of the rollouts that the loss has seen, while the allocator waits for them."""
        super().__init__(*args, **options)
        if missing := [name for name in ("_logs", "_metrics", "num_generations") if name not in vars(self)]:
            raise misfit(f"has no {missing[0]}")
        success.check(self.reward_func_names)

    @property
    def _groups(self) -> FixedGroups:
        return self._rows.groups

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **options: Any) -> Any:
        folder = resume_from_checkpoint
        self._resumed = load_state(get_last_checkpoint(self.args.output_dir) if folder is True else folder) or {}
        self._begun = False
        return super().train(resume_from_checkpoint, *args, **options)

    def save_model(self, output_dir: str | None = None, *args: Any, **options: Any) -> None:
        if output_dir and Path(output_dir).name == f"checkpoint-{self.state.global_step}":
            self._commit()
            if self.args.should_save:
                save_state(Path(output_dir), self._resumed or self._rows.state_dict())
        super().save_model(output_dir, *args, **options)

    def get_train_dataloader(self) -> Any:
        with replaced(self, "num_generations", self._rows.repeats):
            return super().get_train_dataloader()

    def get_batch_samples(self, *args: Any, **options: Any) -> Any:
        samples = super().get_batch_samples(*args, **options)
        self._loaded = {row_id(batch) for batch in samples[0]}
        return samples

    def training_step(self, *args: Any, **options: Any) -> Any:
        loss = super().training_step(*args, **options)
        if self._norms is None and not self._groups.allocator.committed_steps:
            raise ValueError(
                f"{type(self).__name__} has made a batch without the allocator: expected its {GENERATE} to call that "
                "of gvm-stream's GRPOTrainer"
            )
        return loss

    def _generate_and_score_completions(self, inputs: Any, *args: Any, **options: Any) -> Any:
        if not self.model.training:
            return super()._generate_and_score_completions(inputs, *args, **options)
        share, rank = self._batch_rollouts // self.accelerator.num_processes, self.accelerator.process_index
        planned, rows = self._plan(inputs, mine := slice(rank * share, (rank + 1) * share))
        # A vLLM server is sent only the first of `num_generations` prompts.
        with replaced(self, "num_generations", self._groups.n), results_of(self, SCORE) as rewards:
            output = super()._generate_and_score_completions(rows, *args, **options)
        if not rewards:
            raise misfit(f"does not call {SCORE}")
        if isinstance(inputs, list):  # a subclass may read them beside the output
            inputs[:] = rows
            self._loaded.add(row_id(inputs))
        lengths = output["completion_mask"].sum(1)  # 0 with mask_truncated_completions
        lengths = lengths.where(lengths > 0, output["completion_mask"].size(1)).tolist()
        tokens, norms = np.array(gather_object([*zip(lengths, norms_before_loss(output), strict=True)])).T
        advantages = self._finish(np.unique(planned, return_inverse=True)[1], rewards[-1], tokens.astype(int), norms)
        output["advantages"] = output["advantages"].new_tensor(advantages[mine])
        output[PLACE] = torch.arange(len(rows))
        self._logs["advantages"].extend(advantages.tolist())  # it holds one batch, so TRL's drop out
        if self._adaptive:  # TRL's figure is of rollouts that it takes for groups
            self._metrics["train"]["frac_reward_zero_std"][-1:] = [float(np.mean(advantages == 0))]
        if not np.isnan(norms).any():
            self._commit()
        return output

    def compute_loss(self, model: Any, inputs: Any, *args: Any, **options: Any) -> Any:
        if self._norms is None or PLACE not in inputs or not hasattr(self, LOGPROBS):
            return super().compute_loss(model, inputs, *args, **options)
        with results_of(self, LOGPROBS) as found:
            loss = super().compute_loss(model, inputs, *args, **options)
        norms = grad_sq_norms(inputs, found[0][0] if found and isinstance(found[0], tuple) else None)
        self._norms.update(zip(inputs[PLACE].tolist(), norms.tolist(), strict=True))
        if len(self._norms) * self.accelerator.num_processes == self._batch_rollouts:
            self._commit(np.array(gather_object([norm for _, norm in sorted(self._norms.items())])))
        return loss

    @property
    def _batch_rollouts(self) -> int:
        return self._groups.groups_per_step * self._groups.n

    def _plan(self, inputs: Any, mine: slice) -> tuple[list[str], list[Any]]:
        self._commit()
        if self._sampling:  # the script goes on after an error
            shape = self._groups.groups_per_step, self._groups.n
            self._groups.finish(np.full(shape, np.nan), np.zeros(shape, np.int64))
            self._sampling = False
        if not self._begun:  # later, a short batch at the end of an epoch is filled up
            if (size := len(inputs) * self.accelerator.num_processes) != self._batch_rollouts:
                raise ValueError(
                    f"the data loader has delivered {size} rows, expected the generation_batch_size = "
                    f"{self._batch_rollouts} that the trainer was made with"
                )
            self._rows.begin(self.callback_handler.train_dataloader, self._resumed)
            self._begun, self._resumed = True, {}
        if isinstance(planner := self._groups.allocator.planner, AdaptivePlanner):
            planner.leave_one_out = self.multi_objective_aggregation == "normalize_then_sum"
        planned, self._sampling = self._rows.plan(inputs, row_id(inputs) not in self._loaded, mine), True
        return planned

    def _finish(self, prompts: Ints, scores: torch.Tensor, tokens: Ints, norms: Floats) -> Floats:
        """Tell the allocator the results of the N rollouts of all processes, and return their advantages. `scores`
        [N, F] are those of each reward function."""
        parts, weights = (tensor.cpu().double().numpy() for tensor in (scores.T, self.reward_weights))
        for name in np.array(self.reward_func_names)[np.isinf(parts).any(axis=1)]:
            raise ValueError(f"the reward function {name} has returned an infinity, expected a finite number or None")
        rewards, shape = trl_advantages.summed(parts, weights), (-1, self._groups.n)
        won = self._success.of(rewards, dict(zip(self.reward_func_names, parts, strict=True)))
        finished = self._groups.finish(
            rewards.reshape(shape),
            tokens.reshape(shape),
            successes=won.reshape(shape),
            grad_sq_norms=None if np.isnan(norms).any() else norms.reshape(shape),
            commit=False,
        )
        self._sampling, self._norms = False, {}
        advantages, factors = finished.advantages.ravel(), finished.weights.repeat(self._groups.n)
        if self._settings.coefficient != "rloo":
            return advantages
        if self.multi_objective_aggregation == "normalize_then_sum":
            return factors * trl_advantages.normalize_then_sum(parts, weights, prompts)
        if not self._adaptive:
            return trl_advantages.sum_then_normalize(advantages, rewards, prompts, self.scale_rewards)
        gap = self._groups.allocator.planner.recent_rewards.usual().gap
        return trl_advantages.with_common_scale(advantages, rewards, gap, self.scale_rewards)

    def _commit(self, norms: Floats | None = None) -> None:
        """Complete the allocator's batch, if it waits, and log its figures."""
        if self._norms is not None:
            self._groups.commit(None if norms is None or np.isnan(norms).any() else norms.reshape(-1, self._groups.n))
            self._norms, metrics = None, self._metrics["train"]
            for name, value in self._groups.metrics().items():
                metrics[name] = [*metrics[name], value] if name.startswith(OF_BATCH) else [value]
