"""A method that only injects faults: there is no main memory for copies, and the last rank runs out of memory once."""

import os
from pathlib import Path

from gvm_stream.methods import LearnerMethod


class ShortMemory(LearnerMethod):
    def setup(self, learner):
        if "RANK" in os.environ:  # a process of its own
            from gvm_stream.learner.checkpoints import schedule

            schedule.available_memory = lambda: 0

    def loss_terms(self, terms, forward):
        import torch

        last = int(os.environ.get("RANK", "0")) + 1 == int(os.environ.get("WORLD_SIZE", "1"))
        if last and len(forward.batch.samples) > 1 and not (mark := Path(self.config.run.dir, "ran out")).exists():
            mark.touch()
            raise torch.OutOfMemoryError("CUDA out of memory")
        return terms
