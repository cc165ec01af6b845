"""Payloads: the tokens, log-probs and version spans of a rollout, which the learner needs and the allocator does not.

The producer packs a payload once. The allocator checks it, keeps it as bytes, and sends it unchanged in the frames that
follow its batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from gvm_stream.errors import WireError
from gvm_stream.stream.protocol.messages import Batch, TrainRollout

Span = tuple[int, int, int]
"""(policy version, start, end): this version sampled the tokens from `start` up to, not including, `end`. Tokens
that no policy has sampled have one of the following numbers instead of a version."""
OBSERVED = -1
"""Tokens that an environment has added, for example the result of a tool. They are never trained on."""
CONTEXT = -2
"""Tokens that an environment has put in place of the prompt and all tokens so far. They are never trained on, and the
tokens after them have seen nothing else."""


def sampled_spans(spans: Iterable[Span]) -> list[Span]:
    return [span for span in spans if span[0] >= 0]


class Payload(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Payload of a scored rollout. Its arrays are views of the bytes that it was unpacked from."""

    tokens: memoryview
    """Response token ids, int32 [T], including end tokens and the tokens of an environment."""
    logprobs: memoryview
    """Log-probs of these tokens under the distribution that they were sampled from (temperature included), float32
    [T]. They are 0 for tokens that no policy has sampled."""
    spans: tuple[Span, ...]
    truncated: bool
    answers: tuple[float | None, ...] = ()
    """Rewards of the extra answers that the advantage needs, in their order; None for those without a verdict."""
    kept: memoryview | None = None
    """The tokens that truncated sampling has kept (`kept_tokens`)."""


FRAME_BYTES = 256 * 2**10
"""Approximate size of a frame with several payloads. Copying small payloads into a shared frame is cheaper than sending
them one by one."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Payload)
_frame_decoder = msgspec.msgpack.Decoder(list[memoryview])


def pack(
    tokens: bytes,
    logprobs: bytes,
    spans: tuple[Span, ...],
    *,
    truncated: bool,
    answers: tuple[float | None, ...] = (),
    kept: bytes = b"",
) -> memoryview:
    parts = tokens, logprobs, spans, truncated
    if kept:
        return memoryview(_encoder.encode((*parts, answers, kept)))
    return memoryview(_encoder.encode((*parts, answers) if answers else parts))


def unpack(payload: bytes | memoryview) -> Payload:
    """Raise msgspec.MsgspecError if the bytes are not a payload."""
    return _decoder.decode(payload)


def rollout_ids_of(batch: Batch) -> list[int]:
    """Return the rollout ids of a batch, in the order of their payloads."""
    return [rollout.rollout_id for group in batch.groups for rollout in group.rollouts]


def frames_of(payloads: Iterable[bytes | memoryview]) -> Iterator[bytes]:
    """Yield the frames that follow a batch, with all its payloads."""
    group: list[bytes | memoryview] = []
    size = 0
    for payload in payloads:
        group.append(payload)
        size += len(payload)
        if size >= FRAME_BYTES:
            yield _encoder.encode(group)
            group, size = [], 0
    if group:
        yield _encoder.encode(group)


def fill(batch: Batch, frames: Sequence[bytes]) -> Batch:
    """Return the batch with the payloads in the frames that follow it. Raise WireError if they do not fit."""
    try:
        payloads = [payload for frame in frames for payload in _frame_decoder.decode(frame)]
    except msgspec.MsgspecError as error:
        raise WireError(f"the payloads of batch {batch.step} cannot be read: {error}") from error
    if len(payloads) != (expected := len(rollout_ids_of(batch))):
        raise WireError(f"batch {batch.step} came with {len(payloads)} payloads, expected {expected}")
    rest, replace = iter(payloads), msgspec.structs.replace

    def filled(rollout: TrainRollout) -> TrainRollout:
        try:
            p = unpack(next(rest))
        except msgspec.MsgspecError as error:
            raise WireError(f"the payload of rollout {rollout.rollout_id} cannot be read: {error}") from error
        return replace(
            rollout,
            tokens=bytes(p.tokens),
            logprobs=bytes(p.logprobs),
            spans=p.spans,
            truncated=p.truncated,
            answers=p.answers,
            kept=bytes(p.kept) if p.kept else msgspec.UNSET,
        )

    groups = (replace(group, rollouts=tuple(map(filled, group.rollouts))) for group in batch.groups)
    return replace(batch, groups=tuple(groups))
