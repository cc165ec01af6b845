"""Lets a run that starts from the model of another keep that run's split. It holds out what its ancestors have held
out, and never what one of them has trained on. Only tasks that are new to all of them are split by their hash."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from gvm_stream.common.kept_models import kept_prompts
from gvm_stream.config import DataSection
from gvm_stream.tasks.data.added_rows import columns_among, comparable_columns, shared_columns
from gvm_stream.tasks.data.heldout_split import identities_for_share
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.verify.reward.columns import ROW

Identity = Callable[[Prompt], object]


class AncestorPrompts(NamedTuple):
    """The prompts of all runs that a model has come from."""

    train: tuple[Prompt, ...] = ()
    heldout: tuple[Prompt, ...] = ()


NO_ANCESTORS = AncestorPrompts()


class InheritedSplit(NamedTuple):
    """The ids of a run's prompts whose tasks its ancestors have trained on, and of those that they have only held
    out."""

    trained: frozenset[str] = frozenset()
    heldout: frozenset[str] = frozenset()

    def share_of(self, prompts: Collection[Prompt], by_hash: set[str]) -> set[str]:
        """Return the ids that a training set holds out. It never gives up all its prompts."""
        ids = {prompt.id for prompt in prompts}
        own = (ids & by_hash) - self.trained
        with_inherited = own | (ids & self.heldout)
        return with_inherited if with_inherited != ids else own


def ancestor_prompts(source: str) -> AncestorPrompts:
    """Return the prompts that a run's copy of a model has with it. Any other model has none."""
    train: list[Prompt] = []
    heldout: list[Prompt] = []
    for file in kept_prompts(Path(source)):
        prompts = load_prompt_set(file)
        train += map(_without_tokens, prompts.train)
        heldout += map(_without_tokens, prompts.heldout)
    return AncestorPrompts(tuple(train), tuple(heldout))


def inherited_split(prompts: Sequence[Prompt], ancestors: AncestorPrompts, data: DataSection) -> InheritedSplit:
    """Find the ancestors' tasks among the rows of a run. Only columns that both sides have count, since the reward may
    take others now."""
    if not ancestors.train:
        return InheritedSplit()
    shared = shared_columns(prompts, ancestors.train)

    def comparable(some: Sequence[Prompt]) -> tuple[Prompt, ...]:
        return tuple(replace(prompt, columns=columns_among(prompt, shared)) for prompt in some)

    own = comparable(prompts)
    theirs = AncestorPrompts(comparable(ancestors.train), comparable(ancestors.heldout))
    has_whole_rows = data.whole_rows and all(ROW in comparable_columns(one) for one in theirs.train + theirs.heldout)
    return split_by(identities_for_share(own, replace(data, whole_rows=has_whole_rows)), own, theirs)


def split_by(identities: Sequence[Identity], prompts: Sequence[Prompt], ancestors: AncestorPrompts) -> InheritedSplit:
    """Tell tasks apart by the first of the `identities`, which go from coarse to fine, by which most held-out tasks of
    the ancestors were not trained on. If there is none, the coarsest is the safest."""

    def separates(identity: Identity) -> bool:
        heldout = set(map(identity, ancestors.heldout))
        return 2 * len(heldout.intersection(map(identity, ancestors.train))) < len(heldout)

    identity = next(filter(separates, identities), identities[0])
    trained = set(map(identity, ancestors.train))
    heldout = set(map(identity, ancestors.heldout)) - trained
    return InheritedSplit(
        trained=frozenset(prompt.id for prompt in prompts if identity(prompt) in trained),
        heldout=frozenset(prompt.id for prompt in prompts if identity(prompt) in heldout),
    )


def _without_tokens(prompt: Prompt) -> Prompt:
    return replace(prompt, tokens=b"", solution=b"", vector=b"")
