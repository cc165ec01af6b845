"""Settings that held-out scores depend on, apart from the keys that a run cannot change (`resuming.FIXED`)."""

from __future__ import annotations

from urllib.parse import urlsplit

from gvm_stream.config import Config


def evaluation_settings(config: Config) -> tuple[object, ...]:
    """Return the settings that change what an evaluation measures. A service that has moved to another host is taken
    for the same, and the number of samples changes only the precision."""
    return config.eval_sampling, *reward_settings(config)


def reward_settings(config: Config) -> tuple[object, ...]:
    """Return those of the `evaluation_settings` that also change the rewards in training."""
    verifier, environment = config.verifier, config.environment
    rewards = verifier.overlong, verifier.code, verifier.judge.options, urlsplit(verifier.http.url).path
    stops = config.sampling.stops, config.sampling.include_stop
    return *rewards, *stops, environment.options, environment.max_tool_calling_iterations
