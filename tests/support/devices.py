"""Devices for the tests of paths that exist for GPUs alone: a real one if there is one, and a CPU with stand-ins."""

import mmap
import os
from contextlib import contextmanager
from itertools import pairwise

import pytest
import torch

NEEDS_GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU")
DEVICES = ["cpu", pytest.param("cuda", marks=NEEDS_GPU)]


def flash_attention_on_a_cpu(monkeypatch):
    from gvm_stream.models import packed_attention

    monkeypatch.setattr(packed_attention, "DEVICES", ("cpu", "cuda"))
    monkeypatch.setattr(packed_attention, "flash_attention", {"forward": _forward, "backward": _backward}.get)


def _weights(query, key, query_bounds, key_bounds, most_queries, most_keys, scale, window_size_left=None, **_):
    """Return the weights of attention [heads, queries, keys], with the masks of FlashAttention 2's manual."""
    visible = torch.zeros(len(query), len(key), dtype=torch.bool)
    for queries, keys in zip(pairwise(query_bounds.tolist()), pairwise(key_bounds.tolist()), strict=True):
        part = visible[slice(*queries), slice(*keys)]
        assert 0 < len(part) <= most_queries
        assert len(part) <= part.shape[1] <= most_keys
        behind = torch.arange(part.shape[1])[-len(part) :, None] - torch.arange(part.shape[1])
        part[:] = (behind >= 0) & (behind <= (most_keys if window_size_left is None else window_size_left))
    scores = scale * _by_head(query, query) @ _by_head(key, query).mT
    return scores.where(visible, -torch.inf).softmax(-1)


def _by_head(states, query):
    return states.double().repeat_interleave(query.shape[1] // states.shape[1], 1).transpose(0, 1)


def _as_states(by_head, like):
    return by_head.unflatten(0, (like.shape[1], -1)).sum(1).transpose(0, 1).to(like.dtype).contiguous()


def _forward(query, key, value, *layout, **options):
    output = _weights(query, key, *layout, **options) @ _by_head(value, query)
    return _as_states(output, query), torch.zeros(query.shape[1], len(query))


def _backward(of_output, query, key, value, output, log_sums, *layout, **options):
    weights, of_output = _weights(query, key, *layout, **options), _by_head(of_output, query)
    of_weights = of_output @ _by_head(value, query).mT
    of_scores = options["scale"] * weights * (of_weights - (weights * of_weights).sum(-1, keepdim=True))
    found = of_scores @ _by_head(key, query), of_scores.mT @ _by_head(query, query), weights.mT @ of_output
    return tuple(map(_as_states, found, (query, key, value)))


def shared_memory_as_gpu(monkeypatch):
    """Have the weights of a learner on a CPU stay in its memory, as they would on a GPU."""
    from gvm_stream.learner.publishing import gpu_buffer
    from gvm_stream.stream.weights import cuda_ipc

    monkeypatch.setattr(gpu_buffer, "DEVICES", ("cpu",))
    monkeypatch.setattr(gpu_buffer, "_room", lambda device, planned: 1 << 40)
    monkeypatch.setattr(gpu_buffer, "_wait_for", lambda device: None)
    monkeypatch.setattr(cuda_ipc, "exported", _exported)
    monkeypatch.setattr(cuda_ipc, "imported", _imported)


@contextmanager
def _exported(size, device):
    with open(os.memfd_create("weights"), "r+b") as file:
        file.truncate(size)
        handle = f"/proc/{os.getpid()}/fd/{file.fileno()}".encode()
        with _imported(handle, size, device) as memory:
            yield memory, handle


@contextmanager
def _imported(handle, size, device):
    with open(handle, "r+b") as file:
        yield torch.frombuffer(mmap.mmap(file.fileno(), size), dtype=torch.uint8)
