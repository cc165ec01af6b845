"""What the processes of `forks.py` find imported."""

import os
from importlib import import_module

from gvm_stream.producers.engines.vllm import environment
from gvm_stream.unmatched import allow_torchvision

os.environ |= {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
environment.prepare()
allow_torchvision()
for module in ("cli", "learner.main", "commands.eval", "producers.self_test", "producers.engines.vllm.engine"):
    import_module(f"gvm_stream.{module}")
import_module("peft")
