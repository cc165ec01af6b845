"""Entry point that vLLM calls at its start, wherever this package is installed. It must therefore import next to
nothing."""

from __future__ import annotations

from gvm_stream.dependencies.installed import missing


def register() -> None:
    """Make the weight transfer known to vLLM. Where only the allocator library is installed, nobody needs it."""
    if not missing():
        from gvm_stream.stream.weights.vllm_transfer import register as register_transfer

        register_transfer()
