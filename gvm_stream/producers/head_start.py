"""A producer's start-up work while the prompts are prepared and the learner loads its model.

The initial weights are published and loaded even if they equal the model's files, which tests the transfer before
training. The transformers engine samples the self-test's tokens early, and again if those weights differ.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from gvm_stream.config import Config
from gvm_stream.producers.engines.base import Engine
from gvm_stream.producers.engines.requests import QueuedEngine
from gvm_stream.producers.quantized_base import quantized_base
from gvm_stream.stream.protocol.image_client import run_images

if TYPE_CHECKING:
    from gvm_stream.models.vision.processor import PromptImages
    from gvm_stream.producers.self_test import EarlySamples

log = logging.getLogger(__name__)


def must_wait(config: Config) -> bool:
    """Return whether the engine cannot start before the producer has joined the run and started its verifiers: it needs
    the learner's dtype, its servers may be those of another run, or reward models must first take their GPU memory."""
    models = config.verifier.reward_model
    beside_models = bool(models.paths) and models.device != "cpu"
    return "model.dtype" in config.by_host or config.producer.engine == "vllm-server" or beside_models


class HeadStart:
    """Loads the transformers engine and draws the samples of the self-test before there are weights. Other engines
    belong to the thread that has made them, and may begin with any weights."""

    def __init__(self) -> None:
        self.has_weights = False
        """Set if the learner has published weights already, so that nothing is gained by sampling without them."""
        self._early: EarlySamples | None = None
        self._images: PromptImages | None = None

    def take(self, config: Config, make: Callable[[], Engine]) -> Callable[[], Engine]:
        """Do what can be done now, and return what stands for `make`."""
        if config.producer.engine != "transformers" or "model.dtype" in config.by_host:
            return make
        engine = make()
        early = config.producer.self_test and not (self.has_weights or config.sends_adapters)
        if early and isinstance(engine, QueuedEngine):
            from gvm_stream.producers.self_test import sample_early

            self._images = run_images(config)
            self._early = sample_early(engine, config.model.source, config.max_length, self._images)
            engine.generated_tokens = 0  # they belong to no rollout, also if the run ends before the test
        return lambda: engine

    def self_test(self, config: Config, engine: Engine, weights: Path) -> None:
        from gvm_stream.producers.random_adapter import with_random_adapter
        from gvm_stream.producers.self_test import self_test, suspect_of

        began = time.monotonic()
        with quantized_base(config) as source, with_random_adapter(config, engine, weights) as loaded:
            self_test(
                engine,
                loaded,
                model_path=source,
                dtype=config.model.dtype,
                max_length=config.max_length,
                suspect=suspect_of(config.producer) + " Does it apply the adapter?" * config.sends_adapters,
                images=self._images or run_images(config),
                early=self._early,
                quantization=config.model.quantized,
            )
        log.info("the engine has passed its self-test in %.1f s", time.monotonic() - began)
