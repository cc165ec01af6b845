"""Imports vLLM as a producer of a text model would. It is the first import of that producer's fork server."""

from importlib import import_module

from gvm_stream.producers.engines.vllm import environment

environment.prepare()
import_module("gvm_stream.producers.engines.vllm.engine")
