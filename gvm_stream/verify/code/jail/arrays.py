"""Copies the arrays of numpy. The copy of a view is a view of the copy of its base, so that both change together."""

from __future__ import annotations

from .mutables import Kind

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from .mutables import State


class ArrayKind(Kind):
    def read(self, value: Any) -> State:
        return [[value.shape, value.flags.writeable, value.tobytes()]]

    def write(self, value: Any, state: State) -> None:
        ((shape, writeable, content),) = state
        if shape != value.shape:
            value.shape = shape
        if content != value.tobytes():
            value.flags.writeable = True
            value[...] = __import__("numpy").frombuffer(content, value.dtype).reshape(shape)
        value.flags.writeable = writeable

    def has_state(self, value: Any, state: State) -> bool:
        return self.read(value) == state


WHOLE, PART = ArrayKind(), ArrayKind()
"""A whole array has the same layout in both processes. A part is a view whose base the other side does not get."""


def has_plain_members(array: Any) -> bool:
    return array.dtype.kind in "biufcmMSU"


def owner(array: Any) -> Any:
    """Return the array that owns the memory of a view, or None if there is none that can be copied."""
    base = array.base
    return base if type(base) is type(array) and base.flags.owndata and has_plain_members(base) else None


def offset(view: Any, base: Any) -> int:
    return int(view.__array_interface__["data"][0] - base.__array_interface__["data"][0])


def new_array(shape: tuple[int, ...], dtype: str, strides: tuple[int, ...] | None) -> Any:
    array = __import__("numpy").ndarray(shape, _plain_type(dtype), strides=strides)
    array[...] = array.dtype.type() if array.dtype.kind in "SU" else 0  # it has what the memory held before
    return array


def new_view(
    base: Any, shape: tuple[int, ...], dtype: str, start: int, strides: tuple[int, ...], writable: bool
) -> Any:
    """numpy refuses a view that reaches beyond its base."""
    view = __import__("numpy").ndarray(shape, _plain_type(dtype), base.ravel("K"), start, strides)
    if not writable:
        view.flags.writeable = False
    return view


def _plain_type(name: str) -> Any:
    """The members of other types are addresses, which a program must not choose."""
    sample = __import__("numpy").empty(0, name)
    if not has_plain_members(sample):
        raise ValueError(f"an array of {name!r:.40} cannot be copied")
    return sample.dtype
