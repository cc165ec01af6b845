"""vLLM in the process and its server compute for prompts with images what transformers does."""

from __future__ import annotations

import os
import subprocess
import sys
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import numpy as np
import pytest
import torch

from gvm_stream.errors import ModelError
from gvm_stream.models.vision.image_ids import PROBE, image_ids
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Completion, Engine
from gvm_stream.producers.engines.vllm import server_images
from gvm_stream.producers.engines.vllm.server_engine import VllmServerEngine
from gvm_stream.producers.engines.vllm.tiles import EXTENSION
from gvm_stream.stream.weights.causal_lm import expected_shapes
from tests.support.families import VISION_FAMILIES, VOCABULARY, save_family
from tests.support.tiny_models import requests_for, run
from tests.support.vision import Seeing, picture
from tests.support.vllm_server_process import FLAGS, vllm_serve

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(600)]

SIZES = {"slots": 24, "max_length": 256}
WITH_IMAGES = (
    *(flag for flag in FLAGS if flag != "--skip-tokenizer-init"),
    *("--no-mm-device-do-normalize", '--limit-mm-per-prompt={"video": 0}', f"--worker-extension-cls={EXTENSION}"),
)
LONG = "A text that fills the block of the cache with the image."
VERSIONS = count(1)
TORCHVISION = {"GVM_STREAM_TORCHVISION": "1"}
"""vLLM needs it for Qwen, from before transformers is imported."""


@dataclass
class Vllm:
    """A started vLLM, and two checkpoints that differ in all weights."""

    old: Seeing
    new: Seeing
    llm: object = None
    url: str = ""

    def engine(self, kv_policy: str = "recompute") -> Engine:
        given = {**SIZES, "end_tokens": (), "kv_policy": kv_policy, "images": self.old.images}
        if self.url:
            engine = VllmServerEngine([self.url], expected_shapes(self.old.path), vocabulary=VOCABULARY, **given)
        else:
            from tests.support.shared_vllm import SharedEngine

            engine = SharedEngine(self.llm, expected_shapes(self.old.path), **given)
        load(engine, self.old)
        return engine

    def prompt(self, *parts) -> np.ndarray:
        self.new.prompt(*parts)
        return self.old.prompt(*parts)


def load(engine: Engine, seeing: Seeing) -> None:
    engine.load_weights(Path(seeing.path, "model.safetensors"), next(VERSIONS))


@torch.no_grad()
def check(seeing: Seeing, prompt: np.ndarray, completion: Completion, start: int = 0) -> None:
    assert completion.finish == "length", completion.error
    expected = seeing.logprobs(prompt, completion.tokens)
    np.testing.assert_allclose(completion.logprobs[start:], expected[start:], atol=2e-4)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(
            (family, where),
            id=f"{family}-{where}",
            marks=() if (family, where) == ("Idefics3", "process") else pytest.mark.slow,
        )
        for family in VISION_FAMILIES
        for where in ("process", "server")
        if family == "Idefics3" or where == "server" or TORCHVISION.keys() <= os.environ.keys()
    ],
)
def vllm(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Vllm]:
    (family, where), folder = request.param, tmp_path_factory.mktemp("vllm")
    old, new = (Seeing(save_family(family, folder / str(seed), seed), folder / "images") for seed in (0, 1))
    if family == "Idefics3":  # tiles of another size than that of the configuration
        kwargs = {"max_image_size": {"longest_edge": 64}, "size": {"longest_edge": 128}, "image_seq_len": 16}
        old.images, new.images = (PromptImages(old.path, kwargs, old.store.read) for _ in range(2))
    with ExitStack() as stack:
        if where == "server":
            served = stack.enter_context(vllm_serve(old.path, folder / "log", flags=WITH_IMAGES, variables=TORCHVISION))
            yield Vllm(old, new, url=served.url)
        else:
            from tests.support.shared_vllm import start_vllm

            options = {"kv_cache_memory_bytes": 1 << 26}
            given = {"dtype": "float32", "seed": 0, "options": options, "images": old.images}
            yield Vllm(old, new, llm=start_vllm(old.path, **SIZES, **given))


@pytest.fixture
def engine(vllm: Vllm) -> Iterator[Engine]:
    with closing(vllm.engine()) as engine:
        yield engine


def test_a_batch_of_prompts_with_any_images_has_the_logprobs_of_transformers(vllm: Vllm, engine: Engine) -> None:
    one, other, tall = picture(0), picture(1), picture(2, (40, 90))
    messages = [(one, LONG), (other, LONG), ("no image",), ("a", one, "b", tall, "c"), (other, other), (one, LONG)]
    prompts = [vllm.prompt(*parts) for parts in messages]
    done = run(engine, requests_for(prompts, 4))
    for id, prompt in enumerate(prompts):
        check(vllm.old, prompt, done[id])


@torch.no_grad()
def test_image_tokens_of_a_response_are_text_when_it_is_scored_or_continued(vllm: Vllm, engine: Engine) -> None:
    images = vllm.old.images
    prompt, response = vllm.prompt("a", picture(3)), images.vocabulary_ids(images.tokens(PROBE))[:12]
    whole = np.concatenate([prompt, response])
    more = run(engine, requests_for([whole], 4))[0]
    scores = engine.score(whole)
    assert scores.shape == (1, len(whole) - 1)
    expected = vllm.old.logprobs(prompt, np.concatenate([response, more.tokens]))
    np.testing.assert_allclose([*scores[0, len(prompt) - 1 :], *more.logprobs], expected, atol=2e-4)


def test_a_request_that_began_with_a_cached_image_is_recomputed_with_the_new_encoder(
    vllm: Vllm, engine: Engine
) -> None:
    prompt = vllm.prompt(picture(4), LONG)
    run(engine, requests_for([prompt], 1))
    for request in requests_for([prompt] * 24, 128 if vllm.url else 44):  # a server runs ahead
        engine.submit(request)
    while min(engine.progress().values()) < 40:
        engine.step()
    load(engine, vllm.new)
    updated = [one for one in run(engine, []).values() if len(one.spans) == 2]
    most = max(updated, key=lambda one: np.sum(one.tokens[: one.spans[1][1]] == vllm.old.images.token_id))
    assert vllm.old.images.token_id in most.tokens[: most.spans[1][1]]
    check(vllm.new, prompt, most, most.spans[1][1])


def test_later_requests_have_the_new_encoder_also_if_the_cache_is_kept(vllm: Vllm) -> None:
    prompt = vllm.prompt(picture(5), LONG)
    with closing(vllm.engine("keep")) as engine:
        run(engine, requests_for([prompt], 1))
        load(engine, vllm.new)
        check(vllm.new, prompt, run(engine, requests_for([prompt], 4))[0])


def test_a_frozen_encoder_survives_an_update_of_the_text_model(vllm: Vllm, engine: Engine, tmp_path: Path) -> None:
    mixed = Seeing(vllm.old.path, vllm.old.store.folder)
    mixed.model.get_decoder().load_state_dict(vllm.new.model.get_decoder().state_dict())
    mixed.model.save_pretrained(tmp_path)
    mixed.path, mixed.images = str(tmp_path), vllm.old.images
    load(engine, mixed)
    prompt = mixed.prompt(picture(9))
    check(mixed, prompt, run(engine, requests_for([prompt], 4))[0])


def test_an_image_is_processed_and_encoded_or_sent_once_for_its_group(vllm: Vllm, engine: Engine, monkeypatch) -> None:
    images, counts = vllm.old.images, Counter()
    prompts = [vllm.prompt(picture(10 + seed)) for seed in range(6)]
    images.processed.cache_clear()

    def counted(owner: object, name: str, size=lambda _: 1) -> None:
        function = getattr(owner, name)

        def counting(*args, **kwargs):
            counts[name] += size(result := function(*args, **kwargs))
            return result

        monkeypatch.setattr(owner, name, counting)

    counted(images, "process")
    if vllm.url:
        counted(server_images, "_with_pixels")
    else:
        vllm.llm.apply_model(lambda model: counted(model, "embed_multimodal", lambda found: sum(map(len, found))))
    assert {one.finish for one in run(engine, requests_for(prompts * 4, 2)).values()} == {"length"}
    once = {"_with_pixels": len(prompts)} if vllm.url else {"embed_multimodal": np.sum(np.array(prompts) < 0)}
    assert counts == {"process": len(prompts), **once}


def test_an_image_that_vllm_has_dropped_is_given_again(vllm: Vllm, engine: Engine) -> None:
    prompt = vllm.prompt(picture(6))
    run(engine, requests_for([prompt], 1))
    if vllm.url:
        urllib.request.urlopen(f"{vllm.url}/reset_mm_cache", b"").close()
    else:
        vllm.llm.reset_encoder_cache()
    check(vllm.old, prompt, run(engine, requests_for([prompt], 4))[0])


def test_a_cpu_answers_for_the_first_image_before_it_encodes_the_last(vllm: Vllm, engine: Engine) -> None:
    if vllm.url:
        pytest.skip("a server has its own budget")
    for request in requests_for([vllm.prompt(picture(seed, (64, 64)), "?") for seed in range(8)], max_tokens=1):
        engine.submit(request)
    while not (ended := engine.step()):
        assert engine.activity
    assert 7 not in [one.id for one in ended]
    assert 7 in run(engine, [])


def test_an_unreadable_image_fails_only_its_request(vllm: Vllm, engine: Engine) -> None:
    lost, there = vllm.prompt(picture(7)), vllm.prompt(picture(8))
    vllm.old.store.path(*image_ids(lost)).unlink()
    vllm.old.images.processed.cache_clear()
    done = run(engine, requests_for([lost, there], 4))
    assert done[0].finish == "error"
    assert "cannot be read" in done[0].error
    check(vllm.old, there, done[1])


@pytest.mark.slow
def test_qwen_passes_in_a_process_with_torchvision(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", __file__, "-m", "slow", "-k", "VL-process", f"--basetemp={tmp_path}"]
    done = subprocess.run(command, env=os.environ | TORCHVISION, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:]


@pytest.mark.slow
def test_a_server_for_text_is_refused_with_the_flags_to_change(tmp_path: Path) -> None:
    seeing = Seeing(save_family("Idefics3", tmp_path / "model"), tmp_path / "images")
    flags = (*FLAGS, "--language-model-only")
    with (
        vllm_serve(seeing.path, tmp_path / "log", flags=flags, variables=TORCHVISION) as served,
        pytest.raises(ModelError, match="start it without --language-model-only and with --worker-extension-cls"),
    ):
        Vllm(seeing, seeing, url=served.url).engine()
