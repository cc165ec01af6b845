"""The questions to a verifier and its verdicts, which tell a wrong response from one that could not be judged."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from gvm_stream.common.credentials import hidden
from gvm_stream.common.error_kinds import place_of
from gvm_stream.common.reward_signal import is_success
from gvm_stream.verify.server_faults import Fault, causes, fault_of_error


class VerifyItem(msgspec.Struct, frozen=True, kw_only=True):
    """One response to judge."""

    answer: str
    """Gold answer."""
    response: str
    """Decoded response, without the end token."""
    truncated: bool = False
    """True if the response was truncated at `max_tokens`."""
    kind: str = ""
    """Verifier of this row, or an empty string for the configured one."""
    prompt: str = ""
    """Prompt id, for verifiers that ask a service."""
    tokens: int = 0
    """Length of the response, in tokens."""
    max_tokens: int = 0
    """Maximum response length in tokens, or 0 if there is none."""
    question: str = ""
    """The prompt as people read it, for the user's functions that take it."""
    columns: str = ""
    """The columns of the data row that the user's function takes, as a JSON object."""
    token_ids: Sequence[int] = ()
    """Token ids of the response; given only with `columns`."""
    step: int = 0
    """Number of batches before the one of this response."""
    max_steps: int = 1
    """Number of batches of the run; an estimate if a budget ends it."""
    epoch: float = 0.0
    messages: str = ""
    """The messages of a response with tool calls, as a JSON list. `response` is then the text of the last one."""
    given: tuple[GivenVerdict, ...] = ()
    """Verdicts of the parts of the reward that the pool has asked already."""
    control: bool = False
    """True if the response is judged again to see whether the reward works. No cache may answer then."""
    agent_verdict: VerdictScored | None = None
    """The reward that `environment.agent` has returned."""


class VerdictScored(msgspec.Struct, frozen=True, tag="scored"):
    reward: float
    """The reward, 1 if right and 0 if wrong. Weights and penalties give other values."""
    extracted: str = ""
    """The text that was taken for the answer, or an empty string if there was none."""
    expected: str = ""
    """The text with which it was compared, as read from the gold answer."""
    rule: str = ""
    """The rule that decided, in a few words."""
    success: bool | None = None
    """Whether the response is a success; None leaves it to the size of the reward (see `accepted`)."""
    guessed: bool = False
    """True if neither the configuration nor the values say what success means."""
    parts: dict[str, float] = {}
    """Reward components before their weights, and further figures that a function returned."""
    explanation: str = ""
    """The reason that a judge, a function or a service has given."""
    judge_tokens: float = 0.0
    """The response's share of the tokens that a judge has read and written."""
    skipped: tuple[str, ...] = ()
    """The functions of a sum that have returned None."""
    error: str = ""
    """The error that the response causes. It is a failure then, and `reward` is a stand-in."""

    @property
    def accepted(self) -> bool:
        return is_success(self.reward, self.success)


Cause = Literal["timeout", "crashed", "unreadable_gold", "sandbox", "external", "environment", "other"]
"""Cause of an unscorable verdict."""


class VerdictUnscorable(msgspec.Struct, frozen=True, tag="unscorable"):
    """The verdict if the verifier failed or could not read the gold answer. It says nothing about the response."""

    reason: str
    """Error message."""
    cause: Cause = "other"
    fault: Fault = ""
    """Kind of server fault behind the failure, if any."""
    raised: bool = False
    """True for an error that is the response's failure if the response causes it: one of the user's code, but neither
    a server's nor a time-out of the reward."""


Verdict = VerdictScored | VerdictUnscorable

TIMEOUT = VerdictUnscorable("verifier timeout", "timeout")
CRASHED = VerdictUnscorable("verifier crashed", "crashed", raised=True)


class GivenVerdict(msgspec.Struct, frozen=True):
    """The verdicts of one part of the reward, given one gold answer: on a response, and on an empty one."""

    part: str
    answer: str
    own: Verdict | None
    of_empty: Verdict | None


def given_verdicts(item: VerifyItem) -> dict[str, Verdict | None]:
    return {one.part: one.own if item.response else one.of_empty for one in item.given if one.answer == item.answer}


class Verifier(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of a verifier that `verifier.kind` names as `module:Class`. Its fields are `verifier.options`."""

    def verify(self, item: VerifyItem) -> Verdict:
        """Judge a response. This runs in a process that is killed after `verifier.timeout_s`."""
        raise NotImplementedError


def failed(kind: str, error: BaseException) -> VerdictUnscorable:
    """Return the verdict for an exception of the verifier `kind`."""
    where = place_of(error)
    if isinstance(error, MemoryError) or "allocate memory" in str(error):
        where += "; verifier.memory_mib may be too low"
    reason = f"verifier {kind} failed: {type(error).__name__}: {hidden(str(error))[:200]}{where}"
    fault = fault_of_error(error)
    timed_out = any("timeout" in kind.__name__.lower() for one in causes(error) for kind in type(one).__mro__)
    return VerdictUnscorable(reason, fault=fault, raised=not (fault or timed_out))
