"""The nodes of the tree into which a formula is read."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec


class Node(msgspec.Struct, frozen=True):
    """An operator and its operands, or a leaf (`num`, `sym`, `text`) with its text."""

    head: str
    args: tuple[Node, ...] = ()
    text: str = ""

    def walk(self) -> Iterator[Node]:
        yield self
        for argument in self.args:
            yield from argument.walk()

    def replaced(self, leaves: Mapping[Node, Node]) -> Node:
        """Return the formula with other leaves, all replaced at once."""
        if not self.args:
            return leaves.get(self, self)
        return Node(self.head, tuple(argument.replaced(leaves) for argument in self.args), self.text)
