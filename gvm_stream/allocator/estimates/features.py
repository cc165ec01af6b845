"""Prompt features that callers supply before the first rollout, with their validation and encoding."""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Mapping, Sequence, Sized
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.estimates.templates import ALPHABET

TOKEN_COLUMNS = 256
VECTOR_COLUMNS = 64
"""Maximum number of columns of a vector feature. A longer vector is reduced to this size by a random projection."""
MAX_VECTOR_SIZE = 16_384
MAX_MAGNITUDE = 1e30
LENGTH_BINS_PER_OCTAVE = 8
PASS_RATE_MARGIN = 0.01
"""Supplied pass rates are clipped to at least this distance from 0 and 1, because they come from few samples."""
CHUNK = 2048
"""Number of prompts that are converted at a time."""
WORD = re.compile(r"[^\W\d]+|\S")

Label = str | int | float | None
Tokens = str | Sequence[int] | npt.NDArray[np.integer[Any]]


@dataclass(frozen=True, kw_only=True)
class Features:
    """Features of N prompts, from which the allocator learns to predict pass rates and costs.

    Example:

    ```python
    from gvm_stream.allocator import BatchAllocator, Features, Settings

    allocator = BatchAllocator(Settings(policy="elimination"), seed=0)
    allocator.describe(["a", "b"], Features(tokens=["2 + 3 =", "47 * 86 ="], labels={"level": ["easy", "hard"]}))
    ```

    Every field that is given has one entry for each prompt.

    Args:
        labels: Categories by name, such as task or level; None where a prompt has none.
        vectors: Numbers [N] or vectors [N, D] by name, such as an embedding, in any unit.
        tokens: Token ids of each prompt, or its text. They give the length, too, and a label for the template: a
            beginning or ending that many prompts share.
        length: Length of each prompt, [N].
        pass_rate: Earlier pass rates from 0 to 1; None where a prompt has none. They are trusted until outcomes
            disagree.
    """

    labels: Mapping[str, Sequence[Label]] = field(default_factory=dict)
    vectors: Mapping[str, npt.ArrayLike] = field(default_factory=dict)
    tokens: Sequence[Tokens] | None = None
    length: npt.ArrayLike | None = None
    pass_rate: Sequence[float | None] | Floats | None = None


class Encoded(NamedTuple):
    labels: dict[str, list[str | None]]
    dense: dict[str, npt.NDArray[Any]]
    """[N, columns] by name."""
    sizes: dict[str, int]
    """Size of each vector as it was given."""
    logits: Floats | None
    """Logits of the pass rates [N]; NaN where there is none."""
    spellings: list[str] | None = None
    """The tokens of each prompt, as `spelled` returns them."""


def encode(features: Features, count: int) -> Encoded:
    """Return the features of `count` prompts as columns. Raise ValueError, which names the feature, for one that is not
    finite or has another shape."""
    for kind in ("labels", "vectors"):
        if not hasattr(given := getattr(features, kind), "items"):
            raise ValueError(f"feature {kind} is a {type(given).__name__}, expected a dict of them by name")
    labels = {f"labels[{name!r}]": values for name, values in features.labels.items()}
    texts = {name: _labels(name, values, count) for name, values in labels.items()}
    dense, sizes = {}, {}
    for key, values in features.vectors.items():
        name = f"vectors[{key!r}]"
        vectors = _numbers(name, values, count, max_size=MAX_VECTOR_SIZE)
        dense[name], sizes[name] = _project(vectors), vectors.shape[1]
    length, spellings = features.length, None
    if features.tokens is not None:
        dense["tokens"], spellings = _hash_tokens(features.tokens, count)
        length = list(map(len, spellings)) if length is None else length
    if length is not None:
        octaves = np.log2(1.0 + _numbers("length", length, count, low=0))
        dense["length"] = octaves.astype(np.float32)
        texts["length bin"] = [str(round(LENGTH_BINS_PER_OCTAVE * x)) for x in octaves[:, 0].tolist()]
    logits = None if features.pass_rate is None else _logits(features.pass_rate, count)
    return Encoded(texts, dense, sizes, logits, spellings)


def spelled(prompts: Sequence[npt.NDArray[np.integer[Any]]]) -> list[str]:
    """Return the token ids of each prompt as a string with one character for each, in which templates are found."""
    spellings = []
    for first in range(0, len(prompts), CHUNK):
        chunk = prompts[first : first + CHUNK]
        text = (np.concatenate(chunk) % ALPHABET).astype("<u4").tobytes().decode("utf-32-le")
        spellings += [text[start:end] for start, end in pairwise(accumulate(map(len, chunk), initial=0))]
    return spellings


def _require_count(name: str, values: object, count: int) -> None:
    if isinstance(values, str | bytes | Mapping) or not isinstance(values, Sized) or getattr(values, "ndim", 1) == 0:
        raise ValueError(f"feature {name} is a {type(values).__name__}, expected a list with an entry for each prompt")
    if len(values) != count:
        raise ValueError(f"feature {name} has {len(values)} entries, expected {count}: one for each prompt")


def _labels(name: str, values: Sequence[object], count: int) -> list[str | None]:
    _require_count(name, values, count)
    texts: list[str | None] = []
    for i, value in enumerate(values):
        if value is None or isinstance(value, str | int | np.integer | np.bool_):
            texts.append(None if value is None else str(value))
        elif isinstance(value, float | np.floating) and math.isfinite(value):
            texts.append(str(value).removesuffix(".0"))
        else:
            raise ValueError(f"feature {name} is {value!r:.40} at index {i}, expected a text, a finite number or None")
    return texts


def _numbers(
    name: str,
    values: npt.ArrayLike,
    count: int,
    *,
    low: float = -MAX_MAGNITUDE,
    high: float = MAX_MAGNITUDE,
    max_size: int = 1,
) -> Floats:
    """Return the values as [count, D]."""
    _require_count(name, values, count)
    try:
        array = np.asarray(values)
    except ValueError:
        raise ValueError(f"feature {name} has entries of different sizes, or None") from None
    if array.dtype.kind not in "biuf":
        raise ValueError(f"feature {name} has entries that are not numbers")
    shape, array = array.shape, array[:, None] if array.ndim == 1 else array
    if array.ndim != 2 or not 1 <= array.shape[1] <= max_size:
        each = "one number" if max_size == 1 else f"1 to {max_size} numbers"
        raise ValueError(f"feature {name} has the shape {shape}, expected {each} for each prompt")
    good = (array >= np.float64(low)) & (array <= np.float64(high))
    if not good.all():
        i, j = np.unravel_index(good.argmin(), good.shape)
        raise ValueError(f"feature {name} is {array[i, j]} at index {i}, expected a number from {low:g} to {high:g}")
    return array


def _logits(rates: Sequence[float | None] | Floats, count: int) -> Floats:
    _require_count("pass_rate", rates, count)
    known = _numbers("pass_rate", [0.5 if rate is None else rate for rate in rates], count, low=0, high=1)[:, 0]
    p = known.astype(np.float64).clip(PASS_RATE_MARGIN, 1 - PASS_RATE_MARGIN)
    return np.where([rate is None for rate in rates], np.nan, np.log(p / (1 - p)))


def _project(vectors: Floats) -> npt.NDArray[Any]:
    size = vectors.shape[1]
    if size <= VECTOR_COLUMNS:
        return vectors.astype(np.float32)
    signs = np.where(_mix(np.arange(size * VECTOR_COLUMNS, dtype=np.uint64)) % 2, 1.0, -1.0).reshape(size, -1)
    projected = np.empty((len(vectors), VECTOR_COLUMNS), np.float32)
    for first in range(0, len(vectors), CHUNK):
        projected[first : first + CHUNK] = vectors[first : first + CHUNK] @ signs
    return projected


def _hash_tokens(prompts: Sequence[Tokens], count: int) -> tuple[npt.NDArray[np.int8], list[str]]:
    """Return the signed counts of tokens and pairs of tokens in hashed columns (Weinberger et al., ICML 2009), scaled
    to a norm of 127, and the spellings."""
    _require_count("tokens", prompts, count)
    hashed, spellings = np.empty((count, TOKEN_COLUMNS), np.int8), list[str]()
    for first in range(0, count, CHUNK):
        chunk = [_token_ids(tokens, i) for i, tokens in enumerate(prompts[first : first + CHUNK], first)]
        spellings += spelled(chunk)
        rows = np.repeat(np.arange(len(chunk)), list(map(len, chunk)))
        singles, within = _mix(np.concatenate(chunk)), rows[1:] == rows[:-1]
        hashes = np.concatenate([singles, _mix(3 * singles[:-1] + singles[1:])[within]])
        cells = np.concatenate([rows, rows[1:][within]]) * TOKEN_COLUMNS + (hashes % TOKEN_COLUMNS).astype(np.int64)
        signs = np.where(hashes >> 63, 1.0, -1.0)
        sums = np.bincount(cells, signs, len(chunk) * TOKEN_COLUMNS).reshape(len(chunk), -1)
        hashed[first : first + CHUNK] = np.rint(127 * sums / np.maximum(np.linalg.norm(sums, axis=1), 1)[:, None])
    return hashed, spellings


def _token_ids(tokens: Tokens, index: int) -> npt.NDArray[np.uint64]:
    if isinstance(tokens, str):
        return np.array([zlib.crc32(word.encode(errors="replace")) for word in WORD.findall(tokens)], np.uint64)
    try:
        ids = np.asarray(tokens)
    except ValueError:
        ids = np.zeros(())
    if ids.ndim != 1 or (len(ids) and ids.dtype.kind not in "iu"):
        raise ValueError(f"feature tokens is {tokens!r:.40} at index {index}, expected a text or a list of token ids")
    return ids.astype(np.uint64)


def _mix(x: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Return the SplitMix64 hash (Steele, Lea and Flood 2014). Saved states rely on its staying the same."""
    x = x + np.uint64(0x9E3779B97F4A7C15)
    x = (x ^ (x >> 30)) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> 27)) * np.uint64(0x94D049BB133111EB)
    return np.asarray(x ^ (x >> 31), np.uint64)
