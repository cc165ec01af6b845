"""Reward functions for chats. A worker that took them from a test would import all that the test does."""


def correct(completions, sum, **kwargs):
    return [float(chat[0]["content"].endswith(f"####{gold}")) for chat, gold in zip(completions, sum, strict=True)]


def short(completions, **kwargs):
    return [-len(chat[0]["content"]) for chat in completions]
