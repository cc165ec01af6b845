from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedModel

from gvm_stream.errors import ModelError
from gvm_stream.learner.model import checkpoint_layers, load_model
from gvm_stream.models import logprobs as module
from gvm_stream.models.forward import response_logprobs
from gvm_stream.models.logprobs import token_grad_sq_norms, token_logprobs
from gvm_stream.sample import Sample
from tests.support.packing import pack
from tests.support.samples import sample, token_ids
from tests.support.tiny_models import FAMILIES, VOCABULARY, random_prompts, save_tiny_model, tiny_model


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def by_softmax(hidden: Tensor, weight: Tensor, tokens: Tensor, temperature: float) -> tuple[Tensor, Tensor]:
    logprobs = torch.log_softmax(hidden @ weight.T / temperature, -1)
    return logprobs.gather(1, tokens[:, None])[:, 0], -(logprobs.exp() * logprobs).sum(-1)


@settings(deadline=None)
@given(
    count=st.integers(1, 12),
    vocabulary=st.integers(2, 20),
    per_chunk=st.integers(1, 13),
    temperature=st.floats(0.3, 3),
    use=st.sampled_from(["log-probs", "entropies", "both"]),
    seed=st.integers(0, 99),
)
def test_values_and_gradients_are_those_of_a_softmax_whatever_the_chunks(
    count: int, vocabulary: int, per_chunk: int, temperature: float, use: str, seed: int
) -> None:
    generator = torch.Generator().manual_seed(seed)
    hidden = torch.randn(count, 5, generator=generator).requires_grad_()
    weight = torch.randn(vocabulary, 5, generator=generator).requires_grad_()
    tokens = torch.randint(vocabulary, (count,), generator=generator)
    of_logprobs, of_entropies = torch.randn(2, count, generator=generator)
    of_logprobs *= use != "entropies"
    of_entropies *= use != "log-probs"

    def gradients(logprobs: Tensor, entropies: Tensor) -> tuple[Tensor, ...]:
        used = [p for p in ((logprobs, of_logprobs), (entropies, of_entropies)) if p[1].any()]
        return torch.autograd.grad(sum((values * by).sum() for values, by in used), (hidden, weight))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "CHUNK", per_chunk * vocabulary)
        patch.setattr("gvm_stream.models.plain_logits.CPU_TILE", 3 * vocabulary)
        found = token_logprobs(hidden, weight, tokens, temperature)
    exact = by_softmax(hidden.double(), weight.double(), tokens, temperature)
    for values, expected in zip((*found, *gradients(*found)), (*exact, *gradients(*exact)), strict=True):
        torch.testing.assert_close(values, expected, atol=2e-5, rtol=1e-4, check_dtype=False)


@pytest.mark.parametrize("per_chunk", [1, 4, 100])
def test_grad_sq_norms_of_tokens_are_those_of_the_gradient_in_the_logits(
    per_chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(0)
    hidden, weight, tokens = torch.randn(11, 4), torch.randn(9, 4), torch.arange(11) % 9
    monkeypatch.setattr(module, "CHUNK", per_chunk * 9)
    found = token_grad_sq_norms(hidden, weight, tokens, 0.7)
    logits = (hidden @ weight.T).double().requires_grad_()
    logprobs = torch.log_softmax(logits / 0.7, -1).gather(1, tokens[:, None]).sum()
    (gradient,) = torch.autograd.grad(logprobs, logits)
    torch.testing.assert_close(found, gradient.square().sum(1).float())


def test_no_tensor_that_is_made_or_kept_holds_more_logits_than_a_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHUNK", 3 * 50)
    hidden, weight = torch.randn(11, 4, requires_grad=True), torch.randn(50, 4, requires_grad=True)
    with LargestTensor() as largest:  # type: ignore[no-untyped-call]
        token_logprobs(hidden, weight, torch.arange(11), 1.0)[0].sum().backward()  # type: ignore[no-untyped-call]
    assert largest.numel == weight.numel() == 200


def test_a_second_backward_pass_gives_the_same_gradient() -> None:
    hidden, weight = torch.randn(11, 4, requires_grad=True), torch.randn(50, 4)
    total = token_logprobs(hidden, weight, torch.arange(11), 1.0)[0].sum()
    first, second = (torch.autograd.grad(total, hidden, retain_graph=True)[0] for _ in range(2))
    assert torch.equal(first, second)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_gradient_of_a_nearly_certain_token_keeps_its_digits_in_16_bits(dtype: torch.dtype) -> None:
    hidden, weight = torch.tensor([[8.0, 0.0]], dtype=dtype, requires_grad=True), torch.eye(2)
    (1024 * token_logprobs(hidden, weight, torch.tensor([0]), 1.0)[0]).backward()  # type: ignore[no-untyped-call]
    rest = 1024 * torch.tensor(-8.0).sigmoid()
    torch.testing.assert_close(hidden.grad, torch.tensor([[rest, -rest]]), rtol=0.01, atol=0, check_dtype=False)


class LargestTensor(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Elements of the largest result of any operation while it is entered."""

    numel = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor):
            self.numel = max(self.numel, result.numel())
        return result


def test_under_autocast_products_are_in_bfloat16_and_sums_in_float32() -> None:
    torch.manual_seed(0)
    hidden, weight = torch.randn(40, 16, requires_grad=True), torch.randn(64, 16, requires_grad=True)
    tokens = torch.arange(40)
    with torch.autocast("cpu", torch.bfloat16):
        found, entropies = token_logprobs(hidden, weight, tokens, 1.0)
        energies = token_grad_sq_norms(hidden.bfloat16(), weight, tokens, 1.0)
    exact, _ = by_softmax(hidden, weight, tokens, 1.0)
    scores = torch.log_softmax((hidden.bfloat16() @ weight.bfloat16().T).float(), -1)
    torch.testing.assert_close(entropies, -(scores.exp() * scores).sum(-1), atol=1e-5, rtol=0)
    slopes = scores.exp() - torch.nn.functional.one_hot(tokens, 64)
    torch.testing.assert_close(energies, slopes.square().sum(-1), atol=1e-5, rtol=0)
    assert found.dtype == torch.float32
    assert 1e-5 < (found - exact).abs().max() < 0.1
    found_gradients = torch.autograd.grad(found.sum(), (hidden, weight))
    for gradient, expected in zip(found_gradients, torch.autograd.grad(exact.sum(), (hidden, weight)), strict=True):
        assert gradient.dtype == torch.float32
        assert (gradient - expected).norm() < 0.02 * expected.norm()


def make_rows() -> list[Sample]:
    """Prompts and responses of 1 to 20 tokens; log-probs at sampling do not matter here."""
    prompts, responses = random_prompts(8, seed=1), random_prompts(8, seed=2)
    return [
        sample(np.concatenate([prompt, response]), prompt.size, i)
        for i, (prompt, response) in enumerate(zip(prompts, responses, strict=True))
    ]


def gradient_and_logprobs(model: PreTrainedModel, rows: list[Sample], most: int) -> tuple[Tensor, dict[int, Tensor]]:
    """Of the sum of squared log-probs; log-probs by row."""
    found: list[Tensor] = []
    for batch in pack(rows, most):
        logprobs = response_logprobs(model, batch, 0.7)
        logprobs.square().sum().backward()  # type: ignore[no-untyped-call]
        found += logprobs.detach()
    by_length = sorted(rows, key=lambda row: row.length, reverse=True)
    each = {row.rollout_id: values[: row.logprobs.size] for row, values in zip(by_length, found, strict=True)}
    gradient = torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])
    model.zero_grad()
    return gradient, each


@pytest.mark.parametrize("family", FAMILIES)
def test_log_probs_and_gradients_are_those_of_each_response_alone(family: str) -> None:
    model = tiny_model(family, seed=0)
    model.train(False)
    rows = make_rows()
    alone, each = gradient_and_logprobs(model, rows, 1)
    together, packed = gradient_and_logprobs(model, rows, 200)
    for row in rows:
        ids = torch.from_numpy(token_ids(row).astype(np.int64))
        with torch.no_grad():
            logits = model(ids[None]).logits[0, row.prompt_ids.size - 1 : -1]
        expected = torch.log_softmax(logits / 0.7, -1).gather(1, ids[row.prompt_ids.size :, None])[:, 0]
        torch.testing.assert_close(each[row.rollout_id], expected, atol=1e-5, rtol=0)
        torch.testing.assert_close(packed[row.rollout_id], expected, atol=1e-5, rtol=0)
    assert (together - alone).norm() < 1e-5 * alone.norm()


def test_attention_is_called_as_fused_kernels_take_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a GPU, torch takes a fused kernel if there is no mask. Grouped heads must not be copied for it."""
    attention, calls = torch.nn.functional.scaled_dot_product_attention, []

    def recorded(query: Tensor, key: Tensor, value: Tensor, **options: Any) -> Tensor:
        calls.append({"heads": (query.shape[1], key.shape[1])} | options)
        return attention(query, key, value, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", recorded)
    model = tiny_model("qwen2", 0)
    response_logprobs(model, pack(make_rows(), 1 << 20)[0], 1.0)
    assert len(calls) == model.config.num_hidden_layers
    for call in calls:
        assert (call["heads"], call["attn_mask"], call["is_causal"], call["enable_gqa"]) == ((4, 2), None, True, True)


@pytest.mark.parametrize("family", FAMILIES)
def test_checkpointed_layers_give_the_same_gradient_from_fewer_activations(family: str) -> None:
    results = []
    for checkpointed in (False, True):
        model = tiny_model(family, seed=0)
        model.train(False)
        if checkpointed:
            checkpoint_layers(model)
        kept: dict[int, Tensor] = {}

        def keep(tensor: Tensor, kept: dict[int, Tensor] = kept) -> Tensor:
            kept[tensor.data_ptr()] = tensor
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            gradient, _ = gradient_and_logprobs(model, make_rows(), 10_000)
        results.append((gradient, sum(tensor.numel() for tensor in kept.values())))
    (plain, plain_kept), (checkpointed_gradient, checkpointed_kept) = results
    torch.testing.assert_close(checkpointed_gradient, plain, atol=1e-5, rtol=1e-5)
    assert checkpointed_kept < plain_kept / 2


def test_dropout_stays_off_in_checkpointed_layers(tmp_path: Path) -> None:
    model = load_model(str(save_tiny_model(tmp_path, "gpt2")), "float32", "cpu")
    checkpoint_layers(model)
    assert model.config.resid_pdrop == 0.1
    first, second = (gradient_and_logprobs(model, make_rows(), 200)[0] for _ in range(2))
    assert torch.equal(first, second)


def test_checkpointing_a_model_without_layers_for_it_is_an_error() -> None:
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, hidden_size=32, num_hidden_layers=0))
    with pytest.raises(ModelError, match=r"learner\.gradient_checkpointing has no effect with LlamaForCausalLM"):
        checkpoint_layers(model)


@pytest.mark.parametrize(("chunk", "most"), [(1 << 27, 61), (16 * 4096, 76)])
def test_the_head_moves_few_bytes_a_logit(chunk: int, most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bytes that operations read and write, in float32, with logits that are kept and that are computed again."""
    monkeypatch.setattr("gvm_stream.models.logprobs.CHUNK", chunk)
    hidden, weight, moved = torch.randn(64, 2, requires_grad=True), torch.randn(4096, 2, requires_grad=True), []

    class Bytes(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            result = func(*args, **(kwargs or {}))
            if not func.is_view and "gather" not in str(func) and "scatter" not in str(func):
                moved.extend(one.nbytes for one in (*args, result) if isinstance(one, torch.Tensor))
            return result

    with Bytes():
        token_logprobs(hidden, weight, torch.arange(64), 1.0)[0].sum().backward()
    assert sum(moved) / (64 * 4096) <= most
