"""Whether the packages that the commands need are installed, or the allocator library alone."""

from __future__ import annotations

from importlib.util import find_spec

NEEDED = ("safetensors", "torch", "transformers", "trio", "xxhash", "zmq")
"""Some of the packages of the extra `run`, enough to tell."""


def missing() -> list[str]:
    return [name for name in NEEDED if find_spec(name) is None]


def install_advice(extra: str) -> str:
    """Return how to install an extra. The package is on no index, so its name would find nothing, or another's."""
    return f"pip install -e '.[{extra}]' in the checkout of gvm-stream"
