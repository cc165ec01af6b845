"""An engine of a user. It is apart from plugins.py, whose classes need no torch."""

from pathlib import Path

from gvm_stream.producers.engines.transformers.engine import TransformersEngine


class Signing(TransformersEngine):
    def __init__(self, path, *, signature, **arguments):
        super().__init__(path, **arguments)
        Path(signature).write_text(arguments["dtype"])
