"""Sections for tests of single parts: one plain step of the policy gradient at a fixed rate, on a CPU."""

from gvm_stream.config import AllocationSection, Config, EvalSection, LearnerSection, ProducerSection, RunSection
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.migrate import WITHOUT_KEY

SECTIONS = {
    RunSection: "run",
    AllocationSection: "allocation",
    ProducerSection: "producer",
    LearnerSection: "learner",
    EvalSection: "eval",
}


def plain_settings(kind, /, **values):
    """A section or a `Config` with these values, and otherwise without what the default recipe adds."""
    if kind is Config:
        return Config(**{name: plain_settings(section) for section, name in SECTIONS.items()} | values)
    return kind(**nested(WITHOUT_KEY)[SECTIONS[kind]] | values)
