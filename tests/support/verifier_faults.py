"""A user's verifier that does what verifiers must not do; runs in verifier processes only."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from pathlib import Path


def misbehave(answer: str, response: str) -> float:
    """`response` says how; `answer` is a path for what needs one. Otherwise the response is the reward."""
    match response:
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "die once":
            if not Path(answer).exists():
                Path(answer).touch()
                os.kill(os.getpid(), signal.SIGKILL)
            return 1.0
        case "needs":
            return float(Path(answer).read_text())
        case "hang":
            ctypes.PyDLL(None).sleep(10**6)  # it holds the interpreter's lock, as an endless computation does
        case "sleep":
            time.sleep(float(answer))
            return 1.0
        case "compute":
            end = time.process_time() + float(answer)
            while time.process_time() < end:
                pass
            return 1.0
        case "allocate":
            return float(len(bytearray(int(answer) << 20)))
        case "process id":
            return float(os.getpid())
        case "exit":
            raise SystemExit
    return float(response)
