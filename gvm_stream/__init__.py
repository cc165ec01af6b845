"""Spend rollouts well in reinforcement learning with verifiable rewards.

Example:
    ```python
    import gvm_stream

    result = gvm_stream.train("Qwen/Qwen2.5-0.5B-Instruct", "train.csv", steps=50)  # columns: prompt, answer
    result.save_model("my-model")
    ```

`help(gvm_stream.train)` describes each argument. `gvm_stream.allocator` is the rollout allocator alone, for another
training loop.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gvm_stream.api.train import TrainResult as TrainResult
    from gvm_stream.api.train import train as train
else:

    def __getattr__(name: str) -> object:
        """Import `train` only when it is used: the allocator library works without the packages that it needs."""
        if name not in ("train", "TrainResult"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from gvm_stream.dependencies.installed import install_advice, missing, unsupported_system

        if problem := unsupported_system():
            raise ImportError(f"gvm_stream.{name}: {problem}")
        if lacking := missing():
            raise ImportError(f"gvm_stream.{name} needs {', '.join(lacking)}: {install_advice('run')}")
        from gvm_stream.api import train

        return getattr(train, name)
