"""How the tasks of odd_tasks.py go, in the order of their numbers."""

WAYS = ("one turn", "two turns", "new context", "too long", "raises", "waits", "blocks", "exits", "drops", "bad format")
