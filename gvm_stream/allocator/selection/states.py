"""Labels of prompts by their estimated pass rates: active, solved or hopeless."""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike

from gvm_stream.allocator.arrays import Ints
from gvm_stream.allocator.statistics.grades import Grades
from gvm_stream.allocator.statistics.posterior import Posterior

STATES = ("active", "solved", "hopeless")
ACTIVE, SOLVED, HOPELESS = range(3)
MARGIN = 0.1
"""Distance of the pass rate from 0 or 1 within which a prompt is hopeless or solved."""
MIN_GROUPS, EARLY_MARGIN = 4, 0.2
"""Number of groups up to which a prompt's margin is narrower, and the factor on it."""


def prompt_states(
    posterior: Posterior,
    groups: Ints,
    grades: Grades | None = None,
    widest: ArrayLike = MARGIN,
    min_groups: int = MIN_GROUPS,
) -> Ints:
    """Return the index into `STATES` for each prompt. One whose graded rewards vary is active."""
    p, margin = posterior.mean(), np.multiply(widest, np.where(groups < min_groups, EARLY_MARGIN, 1))
    states = np.where(p < margin, HOPELESS, np.where(p > 1 - margin, SOLVED, ACTIVE))
    return states if grades is None else np.where(grades.within > margin * (1 - margin), ACTIVE, states)
