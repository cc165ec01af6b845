"""The errors that users can see, with one class for each area in which they occur.

GvmStreamError
├── ConfigError      a key, a value or a file of the configuration
├── DataError        a prompt source or one of its rows
├── ModelError       a model, an engine or a checkpoint that cannot be used
│   └── DeadEngineError  the rollout function of `stream_batches` fails for all prompts
├── WireError        a frame or a message that is not of this protocol
├── StreamError      a peer that refuses or is silent, an address in use, or a file that cannot be written
│   ├── RefusedError     the allocator does not admit this process, and would not after a restart
│   ├── RunOver          the run has ended while this process waited for its allocator
│   └── WaitInterrupted  a signal has ended that wait
├── WeightsError     published weights that cannot be read or do not match
└── TrainingError    training data that cannot be used, or too many batches without a usable gradient

Every message is one sentence (or a list of them) that says what failed and where, what was found and what was expected.
Control characters and line breaks in it are escaped, and secrets left out, because it may quote what others wrote.
`gvm-stream` prints it without a traceback and exits with its `exit_status`.
A bad *rollout* is a value (see `allocator.types.Outcome`), never an exception.
"""

from __future__ import annotations

import json
import re

from gvm_stream.common.credentials import hidden

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, line breaks, marks that turn the direction of writing around, and halves of characters."""


INTERRUPTED = 130
"""Exit status of a process that a signal has ended before the end of its run."""


def plain(text: str) -> str:
    """Return `text` in a form that can neither forge a line of a log nor change a terminal. Everything that such text
    goes through is escaped as in JSON, so JSON stays the same JSON."""
    return _CONTROL.sub(lambda found: json.dumps(found[0])[1:-1], text)


class GvmStreamError(Exception):
    """Base class of all errors that this package raises on purpose."""

    exit_status = 1

    def __str__(self) -> str:
        return plain(hidden(super().__str__()))


class ConfigError(GvmStreamError):
    exit_status = 2


class DataError(GvmStreamError):
    exit_status = 2


class ModelError(GvmStreamError):
    pass


class DeadEngineError(ModelError):
    """The rollout function of `stream_batches` fails, hangs or gives no verdict, whatever the prompt. `__cause__` is
    its last error, if it had one."""


class WireError(GvmStreamError):
    pass


class StreamError(GvmStreamError):
    pass


class RefusedError(StreamError):
    exit_status = 2


class RunOver(StreamError):
    exit_status = 0


class WaitInterrupted(StreamError):
    exit_status = INTERRUPTED


class WeightsError(GvmStreamError):
    pass


class WeightsGone(WeightsError):
    """Announced weights have been deleted."""


class TrainingError(GvmStreamError):
    pass
