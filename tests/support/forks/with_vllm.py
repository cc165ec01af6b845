"""The first import of the fork server with vLLM."""

from importlib import import_module

from gvm_stream.producers.engines.vllm import environment
from gvm_stream.unmatched import allow_torchvision

environment.prepare()
allow_torchvision()
import_module("gvm_stream.producers.engines.vllm.engine")
