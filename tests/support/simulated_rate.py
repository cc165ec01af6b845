"""A policy whose KL is a known function of the learning rate, for the controller and the warning."""

import math

import numpy as np

from gvm_stream.config import LearnerSection
from gvm_stream.learner.learning_rate.lr_bounds import rate_bounds
from gvm_stream.learner.learning_rate.lr_warning import TOTAL_SHARE, RateWarning
from gvm_stream.learner.learning_rate.measured_lr import MeasuredRate, Movement
from gvm_stream.learner.learning_rate.target_kl import SMALL_MODEL, BatchShape
from tests.support.plain import plain_settings

ROLLOUTS, BATCHES, ENTROPY = 64, 100, 0.5


def shape(tokens=30, lag=1, rollouts=ROLLOUTS, batches=BATCHES, parameters=SMALL_MODEL, **keys):
    learner = plain_settings(LearnerSection, **{"lr": "auto", "schedule": "linear"} | keys)
    return BatchShape(learner, rollouts, tokens, learner.mini_batches, batches, lag, parameters)


class Run:
    """One measurable update a batch. At the rate `fitting`, its KL is the target at a lag of 1, or with a given rate,
    the KL that the warning tolerates."""

    def __init__(self, fitting, lr="auto", *, parameters=10**6, noise=0.0, seed=0, **keys):
        self.batch, self.lr, self.fitting, self.entropy = (
            shape(lr=lr, parameters=parameters, **keys),
            lr,
            fitting,
            ENTROPY,
        )
        self.bounds, usual = rate_bounds(self.batch), self.batch._replace(max_lag=1)
        self.kl = usual.target_kl if lr == "auto" else ENTROPY * TOTAL_SHARE / usual.run_updates(0)
        self.controller, self.given = MeasuredRate(), RateWarning(self.batch.learner)
        self.noise, self.random, self.rates, self.measured = noise, np.random.default_rng(seed), [], 0

    @property
    def warning(self):
        return (self.controller if self.lr == "auto" else self.given).state.warning

    def train(self, batches, sampler_kl=0.0):
        for _ in range(batches):
            due = self.controller.is_due(len(self.rates))
            self._begin()
            if due:
                kl = self.kl * (self.rates[-1] / self.fitting) ** 2 * self.random.lognormal(0, self.noise)
                if self.lr != "auto":
                    kl = self.entropy * (math.sqrt(1 + 4 * kl / self.entropy) - 1) / 2  # it saturates
                self._observe(Movement(kl, self.entropy), 0.0)
            self.given.saw_sampler_kl(sampler_kl)
        return self

    def inject(self, *movements, mismatch=0.0):
        """Make a batch for each of these measurements."""
        for moved in movements:
            self._begin()
            self._observe(moved, mismatch)
        return self

    def _begin(self):
        self.controller.begin_batch(self.batch.target_kl, self.bounds)
        self.given.begin_batch(self.batch, self.bounds)
        self.rates.append(self.controller.peak if self.lr == "auto" else self.lr)

    def _observe(self, moved, mismatch):
        self.measured += 1
        self.controller.observe(moved, self.rates[-1])
        self.given.observe(moved, self.rates[-1], mismatch)
