"""Importing this spares vLLM two things that take seconds, and that it does for the sake of GPUs."""

import gc

from vllm.model_executor.models import registry

registry._run_in_subprocess = lambda inspect: inspect()  # a new Python inspects each architecture, to keep CUDA out
gc.unfreeze = lambda: None  # an engine that ends searches all imported modules for garbage
