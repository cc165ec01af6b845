"""Prompts prepared from rows of programming tasks."""

from gvm_stream.tasks.data.prepare import load_tokenizer, prepare_prompts
from tests.support.init_command import MODEL


def prepared(config):
    return prepare_prompts(config.data, load_tokenizer(str(MODEL)), end_tokens=(), verifier=config.verifier)
