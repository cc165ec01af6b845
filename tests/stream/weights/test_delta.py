from __future__ import annotations

import zlib
from contextlib import suppress

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gvm_stream.errors import WireError
from gvm_stream.stream.weights.delta import CHUNK_BYTES, encode_delta, patch


def apply_delta(old, delta):
    patch(chunk := bytearray(old), delta)
    return bytes(chunk)


@given(st.binary(min_size=64, max_size=64), st.dictionaries(st.integers(0, 31), st.integers(0, 0xFFFF), max_size=8))
def test_a_delta_gives_back_every_bit(old, changes):
    words = np.frombuffer(old, "<u2").copy()
    words[list(changes)] = list(changes.values())
    assert apply_delta(old, encode_delta(old, words.tobytes())) == words.tobytes()


def test_the_first_and_the_last_word_of_a_whole_chunk_are_reached():
    old, new = bytes(CHUNK_BYTES), b"\x00\x80" + bytes(CHUNK_BYTES - 4) + b"\xff\x7f"
    assert apply_delta(old, encode_delta(old, new)) == new


def test_a_step_that_changes_one_weight_of_twenty_takes_a_twentieth_of_the_bytes():
    random = torch.Generator().manual_seed(0)
    weights = 0.02 * torch.randn(CHUNK_BYTES // 2, generator=random)
    moved = weights + 1.2e-6 * torch.randn(weights.shape, generator=random).sign()
    old, new = (one.bfloat16().view(torch.int16) for one in (weights, moved))
    assert 0.045 < (old != new).float().mean() < 0.07
    assert len(encode_delta(old.numpy().tobytes(), new.numpy().tobytes())) < CHUNK_BYTES / 20


@pytest.mark.parametrize(("old", "new"), [(bytes(8), b"\1" * 8), (bytes(8), bytes(10)), (bytes(7), bytes(7))])
def test_chunks_that_differ_much_or_in_size_have_no_delta(old, new):
    assert encode_delta(old, new) is None


@pytest.mark.parametrize("entries", [None, bytes(4), bytes([9, 0, 0, 1, 0]), bytes(10**7)], ids=range(4))
def test_what_is_no_delta_of_a_chunk_is_refused(entries):
    with pytest.raises(WireError, match="does not fit a chunk of 8"):
        apply_delta(bytes(8), b"nonsense" if entries is None else zlib.compress(entries, 1))


@given(st.integers(1, 60), st.binary(max_size=4), st.integers(0, 60))
def test_a_damaged_delta_gives_an_error_or_a_chunk_for_the_checksum(start, inserted, removed):
    delta = encode_delta(bytes(1002), b"\1\0" * 9 + bytes(982) + b"\xff\7")
    with suppress(WireError):
        assert len(apply_delta(bytes(1002), delta[:start] + inserted + delta[start + removed :])) == 1002
