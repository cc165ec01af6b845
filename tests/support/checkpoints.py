"""A saver of checkpoints for a tiny model."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from transformers import PreTrainedModel, PreTrainedTokenizerFast

from gvm_stream.learner.checkpoints.save_and_load import Saver, complete_checkpoints
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.models.folder_files import original_files


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("tokenizer")
    words = Tokenizer(WordLevel({"<s>": 0, "</s>": 1, "a": 2, "b": 3}, unk_token="a"))
    fast = PreTrainedTokenizerFast(tokenizer_object=words, bos_token="<s>", eos_token="</s>")
    fast.save_pretrained(folder)
    return str(folder)


def make_saver(
    root: Path,
    model: PreTrainedModel,
    tokenizer: str,
    keep: int,
    announce: Callable[[tuple[int, ...]], None] = lambda steps: None,
) -> Saver:
    complete = [c.step for c in complete_checkpoints(root)]
    files = original_files(tokenizer)
    return Saver(root, model, tokenizer, keep, Ranks(), complete=complete, announce=announce, description=lambda: files)
