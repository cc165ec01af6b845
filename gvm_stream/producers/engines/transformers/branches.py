"""Tree decoding: requests with the same tokens so far share a row, and part where their samples differ."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from gvm_stream.producers.engines.base import Int32, Request
from gvm_stream.producers.engines.transformers.draws import SPARE_DRAWS, DrawCache, DrawNode


@dataclass(eq=False)
class Branch:
    """The requests of a row. They have the same `sampling_key`, tokens and policy versions, so they end together."""

    request: Request
    """One that is or was among them, for its prompt and settings."""
    members: list[Request]
    """Unfinished requests."""
    versions: list[tuple[int, int]]
    """Tuples (policy version, index of the first response token sampled with it)."""
    root: DrawNode | None = None
    """Its prompt in the `DrawCache`."""
    node: DrawNode | None = None
    """Its tokens in the `DrawCache`, if they are there."""
    cached: int = 0
    """Number of response tokens after which it was last there."""
    kept: list[Int32] = field(default_factory=list)
    """The kept tokens at each position of the response, if its requests want them."""

    @property
    def prompt_length(self) -> int:
        return len(self.request.prompt_tokens)

    @property
    def draws(self) -> int:
        """Number of samples that it needs of the next token."""
        return max(1, len(self.members) + (SPARE_DRAWS if self.node else 0))


def split(
    branches: Sequence[Branch], tokens: Tensor, logprobs: Tensor, cache: DrawCache
) -> dict[Branch, tuple[int, int]]:
    """Give each request of n branches its own draw of `tokens` and `logprobs` [n, draws], and the rest to the cache. A
    branch keeps the requests that agree with its first draw. Return new branches for the others, with the row and the
    column of their token."""
    forks = {}
    all_tokens, all_logprobs = tokens.int().cpu().numpy(), logprobs.cpu().numpy()
    for row in logprobs[:, 0].isfinite().nonzero()[:, 0].tolist():
        if (branch := branches[row]).draws == 1:
            continue
        members, node, drawn, values = branch.members, branch.node, all_tokens[row], all_logprobs[row]
        if node:
            spare = slice(len(members), branch.draws)
            node.tokens, node.logprobs = drawn[spare].copy(), values[spare].copy()
            node.kept = branch.kept[-1] if branch.kept else None
        columns: dict[int, list[int]] = {}
        for column, token in enumerate(drawn[: len(members)].tolist()):
            columns.setdefault(token, []).append(column)
        for token, same in reversed(columns.items()):
            part = replace(branch, versions=branch.versions.copy(), kept=branch.kept.copy()) if same[0] else branch
            part.members, part.node = [members[one] for one in same], cache.child(node, token, float(values[same[0]]))
            part.cached += part.node is not None
            if part is not branch:
                forks[part] = row, same[0]
    return forks
