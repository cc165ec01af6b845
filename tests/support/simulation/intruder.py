"""A process of another run that has been given the address of the simulated one."""

from __future__ import annotations

from msgspec.structs import replace

from gvm_stream.stream.protocol import messages as m
from tests.support.simulation.process import RUN, Peer

OTHER_RUNS = (
    replace(RUN, folder="/runs/other", stored_id="", settings={"learner.lr": "1e-6"}),
    replace(RUN, folder="/runs/other", stored_id="other"),
    replace(RUN, joined_id="other"),
)


class Intruder(Peer):
    """It takes the name of one of the run's own processes, and tries to end the run when it is refused."""

    def __init__(self, world, own):
        super().__init__(world, own.role, own.name)
        self.run = self.rng.choice(OTHER_RUNS)

    def hello(self):
        return {}

    def receive(self, message):
        assert isinstance(message, m.Refused), f"a {self.role} of another run has joined"
        assert "another run" in message.reason, f"a {self.role} of another run is refused only for its name"
        self.send(m.Goodbye(reason="of another run", failed=True))
        self.alive = False
