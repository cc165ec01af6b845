"""Makes the passes of reward models depend on `faulty_service.py`, in a process that imports this."""

import asyncio

from gvm_stream.verify.parts.classifier import Classifier, classifier_tokenizer
from tests.support.environments.faulty_service import service


def rewards(self, rows):
    tokenizer = classifier_tokenizer(self._model.name_or_path)
    prompts = [tokenizer.decode(row.ids).partition("<tool_call>")[0] for row in rows]  # a call repeats its prompt
    return [asyncio.run(service(prompt)) for prompt in prompts]


Classifier.rewards = rewards
