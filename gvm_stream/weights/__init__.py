"""Weights of policy versions: the learner writes and serves them, and producers fetch, check and load them."""

from gvm_stream.weights.files import checksum as checksum
from gvm_stream.weights.files import let_read as let_read
from gvm_stream.weights.files import verify_weights as verify_weights
