"""A method whose gradient overflows in float16 at the first loss scale."""

from gvm_stream.methods import LearnerMethod

FACTOR = 2.0**16


class SteepLoss(LearnerMethod):
    def loss_terms(self, terms, forward):
        return FACTOR * terms
