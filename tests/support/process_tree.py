"""The processes below a process, without psutil's search through all there are."""

import os
from contextlib import suppress


def below(pid: int) -> list[int]:
    """Children and their children, with the dead ones that nobody has waited for."""
    found: list[int] = []
    with suppress(OSError):  # it has just ended
        for task in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError), open(f"/proc/{pid}/task/{task}/children", "rb") as children:
                for child in map(int, children.read().split()):
                    found += [child, *below(child)]
    return found
