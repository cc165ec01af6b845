"""The keys of the [stream] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gvm_stream.config.section import Section

REPORT_BYTES = 4 << 20
"""Size of its payloads at which a message takes no further rollouts."""
AUTO = "auto"
USUAL_ADDRESS = "tcp://127.0.0.1:5710"
"""Where an allocator with the address `AUTO` listens too, if the port is free."""


class StreamSection(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    address: str = AUTO
    """Address at which the allocator listens and to which the other processes connect, tcp://HOST:PORT. With `auto`,
    the processes on one machine find each other by their `run.dir`, and the allocator also listens on port 5710 of
    loopback, or else on a free one."""
    weights_address: str = ""
    """Address at which the learner serves its weights to producers on hosts that do not see its files, tcp://HOST:PORT.
    Empty: the learner does not serve them."""
    nccl_address: str = ""
    """Address at which the learner listens for producers that take its weights from GPU to GPU, tcp://HOST:PORT, where
    HOST is the name by which the producers reach it. Empty: the learner does not listen. The transfers use further
    ports of HOST."""
    keys: str = ""
    """Folder with the keys of this process, as `gvm-stream keys create` makes it. If empty, the user's own keys are
    created and used, so only processes with the same user and home can join."""
    allow_plaintext: bool = False
    """Use no keys if `stream.keys` is empty: nothing is encrypted, and whoever reaches the address can join. All
    processes of the run need it."""
    heartbeat_s: Annotated[float, Meta(gt=0)] = 1.0
    """Interval between heartbeats, in seconds."""
    silence_s: Annotated[float, Meta(gt=0)] = 15.0
    """Time in seconds after which a producer or an allocator that sends nothing is considered dead."""
    progress_s: Annotated[float, Meta(gt=0)] = 300.0
    """Time in seconds after which a rollout without a new token, or a run without any progress, has failed."""
    spool: bool = True
    """Write every change of the run's state to a database in the run directory, so that the run survives the death of
    its allocator. Without it, the run ends if the allocator dies."""
    max_message_mib: Annotated[int, Meta(ge=1)] = 256
    """Largest message accepted, in MiB."""
