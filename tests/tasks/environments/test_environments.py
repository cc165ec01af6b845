"""A run with an environment from start to end, and the parts of it that need no process."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from tokenizers import Regex, Tokenizer
from tokenizers.decoders import Fuse
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import Split
from transformers import PreTrainedTokenizerFast

from gvm_stream.config.file import load_config
from gvm_stream.errors import DataError
from gvm_stream.producers.engines.base import Completion
from gvm_stream.producers.transcript import Transcript, joined
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED
from gvm_stream.tasks.environments.start import read_tasks
from tests.support.gate import Gate
from tests.support.stream_processes import (
    ROOT,
    TIMEOUT_S,
    assert_account_sums,
    kill,
    overrides,
    report,
    started,
)


def said(*tokens: int, version: int = 0) -> Completion:
    size = len(tokens)
    return Completion(
        id=0,
        tokens=np.array(tokens, np.int32),
        logprobs=np.full(size, -1.0, np.float32),
        spans=((version, 0, size),),
        finish="stop",
    )


def test_a_prompt_that_continues_the_conversation_adds_only_what_is_new() -> None:
    transcript = Transcript()
    transcript.add([1, 2], said(3, 4))
    transcript.add([1, 2, 3, 4, 5], said(6, version=1))
    tokens, logprobs, spans = joined([transcript])
    assert tokens.tolist() == [1, 2, 3, 4, 5, 6]
    assert logprobs.tolist() == [0, 0, -1, -1, 0, -1]
    assert spans == ((CONTEXT, 0, 2), (0, 2, 4), (OBSERVED, 4, 5), (1, 5, 6))


def test_a_rewritten_conversation_and_another_one_begin_new_contexts() -> None:
    first, second = Transcript(), Transcript()
    first.add([1, 2], said(3))
    first.add([1, 2, 9], said(4))
    second.add([7], said(8))
    tokens, _, spans = joined([first, second])
    assert tokens.tolist() == [1, 2, 3, 1, 2, 9, 4, 7, 8]
    assert spans == ((CONTEXT, 0, 2), (0, 2, 3), (CONTEXT, 3, 6), (0, 6, 7), (CONTEXT, 7, 8), (0, 8, 9))


@pytest.mark.essential
@pytest.mark.stream
@pytest.mark.timeout(3 * TIMEOUT_S)
def test_a_producer_that_is_killed_during_episodes_costs_only_its_unfinished_rollouts(tmp_path: Path) -> None:
    # Without a success in the first two batches, version 1 would first be sampled in the last evaluation.
    given = overrides(tmp_path, run__steps="3", allocation__prompts_per_step="24", allocation__max_lag="0")
    given = [one for one in given if not one.startswith(("--data.", "--allocation.rollouts"))]
    output, config = tmp_path / "out.txt", str(ROOT / "examples" / "second_chance.toml")
    with Gate(tmp_path) as gate, started(["run", config, "--plain", *given], output) as supervisor:
        kill(gate.hold(1))
        gate.open()
        assert supervisor.wait(2 * TIMEOUT_S) == 0, output.read_text()
    content = report(tmp_path)
    assert content["outcome"] == "finished"
    assert content["attempts"]["expired"] > 0
    by_fate = content["rollouts_by_fate"]
    planned = [row["census"]["sampling"] for row in content["history"]["steps"]]
    finished = by_fate["trained"] + by_fate.get("zero_signal", 0) + by_fate.get("left_out", 0)
    assert finished == sum(batch["rollouts"] for batch in planned)
    assert {stop for batch in planned for stop in batch["stops"]} <= {"variance_target", "control"}
    assert by_fate["evaluation"] == 2 * 2 * 8
    assert by_fate.get("unscorable", 0) == 0
    assert_account_sums(content)
    assert "not forked" not in (tmp_path / "run" / "logs" / "producer-0.log").read_text()


@pytest.fixture(scope="module")
def tokenizer() -> PreTrainedTokenizerFast:
    """A tokenizer for single characters, with the usual chat template."""
    known = ["<|im_start|>", "<|im_end|>", *map(chr, range(10, 127))]
    core = Tokenizer(WordLevel({token: number for number, token in enumerate(known)}, unk_token="?"))
    core.pre_tokenizer = Split(Regex(r"[\s\S]"), "isolated")
    core.decoder = Fuse()
    core.add_special_tokens(known[:2])
    found = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<|im_end|>")
    found.chat_template = (
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    return found


def test_the_next_turn_keeps_the_tokens_of_the_model_and_adds_the_new_message(
    tokenizer: PreTrainedTokenizerFast,
) -> None:
    from gvm_stream.tasks.environments.template_renderer import ChatTemplateRenderer

    renderer = ChatTemplateRenderer(tokenizer)
    prompt = renderer.render_ids([{"role": "user", "content": "2+2"}], add_generation_prompt=True)
    news = [{"role": "tool", "content": "4"}]
    for response in ("  4 <|im_end|>", "  4 "):  # ended by the model, and cut off
        bridged = renderer.bridge_to_next_turn(prompt, tokenizer.encode(response), news)
        assert bridged is not None
        text = "<|im_start|>user\n2+2<|im_end|>\n<|im_start|>assistant\n  4 <|im_end|>\n"
        text += "<|im_start|>tool\n4<|im_end|>\n<|im_start|>assistant\n"
        assert tokenizer.decode(bridged.token_ids) == text


def test_calls_of_tools_are_read_from_the_text(tokenizer: PreTrainedTokenizerFast) -> None:
    from gvm_stream.tasks.environments.template_renderer import ChatTemplateRenderer

    said = 'So: <tool_call>{"name": "add", "arguments": {"a": 2}}</tool_call><tool_call>{"a"</tool_call><|im_end|>'
    parsed = ChatTemplateRenderer(tokenizer).parse_response(tokenizer.encode(said))
    assert parsed.content == "So:"
    assert [(call.name, call.arguments, str(call.status)) for call in parsed.tool_calls] == [
        ("add", {"a": 2}, "ok"),
        (None, None, "invalid_json"),
    ]


def test_a_python_without_gvm_stream_is_named_with_its_own_words(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\necho No module named gvm_stream >&2\nexit 1\n")
    python.chmod(0o755)
    config = load_config(ROOT / "examples" / "second_chance.toml", [f"--environment.python={python}"])
    with pytest.raises(DataError, match="'second_chance' cannot be loaded: No module named gvm_stream"):
        read_tasks(config)
