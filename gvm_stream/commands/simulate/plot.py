"""Plot of the error of policies against the tokens that they spent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from gvm_stream.commands.simulate.measure import Measurement


def plot_errors(measured: Mapping[str, Sequence[Measurement]], path: Path) -> None:
    """Plot the mean squared error of the mean gradient so far against the tokens so far, as means over the seeds.

    Both axes are logarithmic, so the horizontal distance of two curves is the factor of tokens that one policy saves.
    """
    import matplotlib as mpl

    mpl.use("Agg")
    import matplotlib.pyplot as plt

    figure, axis = plt.subplots(figsize=(7.5, 4.5), layout="constrained")
    for policy, seeds in measured.items():
        tokens = np.mean([seed.generated for seed in seeds], axis=0)
        error = np.mean([seed.error_so_far() for seed in seeds], axis=0)
        axis.loglog(tokens, error, marker=".", label=policy)
    axis.set_xlabel("tokens per prompt, whatever became of them")
    axis.set_ylabel("mean squared error of the mean gradient")
    axis.legend()
    figure.savefig(path, dpi=130)
    plt.close(figure)
