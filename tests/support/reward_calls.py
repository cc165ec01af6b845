"""Calls a reward function in this process, as a worker does."""

from gvm_stream.verify.reward_function import results, without_loop
from gvm_stream.verify.verdict import VerifyItem


def call(path: str, item: VerifyItem) -> object:
    """Return what the function returns for a response."""
    return without_loop(results(path, [item], {}, {}))[0]
