"""Parts of `preflight` that need neither a tokenizer nor weights."""

from gvm_stream.config.rules import engine, refuse, table
from gvm_stream.methods import models_of


def check_models(config):
    refuse(table.with_models(config, models_of(config)))


def check_engine(config):
    refuse(engine.adapters(config))
    refuse(engine.kept_tokens(config))
