"""The learner's estimate of its memory against torch's tracker, without a GPU and without weights.

The learner's own passes, optimiser step and publishing run on fake tensors with the shapes of Qwen2.5, as one rank of a
fake process group. What a GPU adds (its context, workspaces of kernels, gaps) is in neither figure.

    python -m benchmarks.resources.memory --json [--layers 4] [CASE ...]
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import MagicMock, patch

from benchmarks.common.report import finish, machine, parser, say
from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()

import numpy as np  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from bitsandbytes.functional import QuantState  # noqa: E402
from bitsandbytes.nn import Linear4bit  # noqa: E402
from msgspec.structs import replace  # noqa: E402
from torch._subclasses.fake_tensor import FakeTensorMode, unset_fake_temporarily  # noqa: E402
from torch.distributed._tools.mem_tracker import MemTracker  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.testing._internal.distributed.fake_pg import FakeStore  # noqa: E402
from transformers import Qwen2Config  # noqa: E402

from benchmarks.gpu.learner import SIZES  # noqa: E402
from gvm_stream.config import Config  # noqa: E402
from gvm_stream.config.file import load_config  # noqa: E402
from gvm_stream.learner import model, trainer  # noqa: E402
from gvm_stream.learner.distributed import sharding  # noqa: E402
from gvm_stream.learner.distributed.ranks import Ranks  # noqa: E402
from gvm_stream.learner.learning_rate import update_kl  # noqa: E402
from gvm_stream.learner.learning_rate.probe_responses import MAX_PROMPTS, MAX_TOKENS  # noqa: E402
from gvm_stream.learner.optimizers import adamw_8bit  # noqa: E402
from gvm_stream.learner.optimizers.filter import GradientFilter  # noqa: E402
from gvm_stream.learner.publishing import publisher  # noqa: E402
from gvm_stream.learner.step import forward_backward  # noqa: E402
from gvm_stream.learner.step.micro_batches import PassPlanner  # noqa: E402
from gvm_stream.learner.step.prefix_tree_costs import TreeCosts  # noqa: E402
from gvm_stream.learner.step.step_metrics import StepMetrics  # noqa: E402
from gvm_stream.models import adapters, fused_logits, logprobs  # noqa: E402
from gvm_stream.models.loading import load_skeleton  # noqa: E402
from gvm_stream.models.quantized_layers import compute_in, is_quantized, quantizable_layers  # noqa: E402
from gvm_stream.models.tree_attention import BLOCK  # noqa: E402
from gvm_stream.sample import Sample  # noqa: E402
from gvm_stream.stream.protocol.messages import Canary  # noqa: E402
from gvm_stream.stream.sizing import memory_needs  # noqa: E402
from gvm_stream.stream.sizing.memory_needs import learner_memory, measures_in_float32, shape_of  # noqa: E402
from gvm_stream.stream.weights.canary import LENGTH, canary_logprobs  # noqa: E402

EXAMPLE = Path(__file__).parents[2] / "examples" / "qwen2.5-math-7b-16x80gb.toml"
"""bfloat16, gradient checkpointing, and passes of 16,384 tokens."""
PROMPT = 100
QLORA = ["learner.lora_rank=16", "model.quantization=nf4"]
SHORT = ["learner.micro_batch_tokens=1024", "sampling.max_tokens=1024", "data.max_prompt_tokens=256"]


class Case(NamedTuple):
    size: str
    ranks: int = 1
    overrides: Sequence[str] = ()
    tree: bool = False
    """True for groups of 8 with prompts of 1,024 tokens and responses of 128, as prefix trees."""


CASES = {
    "0.5b": Case("0.5b", 1, ["learner.micro_batch_tokens=8192"]),
    "0.5b, float32, no checkpointing": Case(
        "0.5b", 1, ["model.dtype=float32", "learner.gradient_checkpointing=false", "learner.micro_batch_tokens=4096"]
    ),
    "0.5b, float32, some layers recomputed": Case(
        "0.5b",
        1,
        ["model.dtype=float32", "learner.gradient_checkpointing=false", "learner.recompute_above_tokens=12000"],
    ),
    "1.5b, no checkpointing": Case("1.5b", 1, ["learner.gradient_checkpointing=false"]),
    "1.5b, KL, average": Case("1.5b", 1, ["learner.kl_coefficient=0.01", "learner.average=0.98"]),
    "7b, 8 ranks": Case("7b", 8, ["learner.reduce_gradients=pass"]),
    "7b, 4 ranks, one reduction": Case("7b", 4, ["learner.reduce_gradients=step"]),
    "7b, 8 ranks, rows of 32k": Case("7b", 8, ["learner.reduce_gradients=pass", "sampling.max_tokens=31744"]),
    "7b, LoRA": Case("7b", 1, ["learner.lora_rank=16"]),
    "7b, LoRA, short passes": Case(
        "7b",
        1,
        [
            "learner.lora_rank=64",
            "learner.micro_batch_tokens=512",
            "sampling.max_tokens=256",
            "data.max_prompt_tokens=256",
        ],
    ),
    "7b, LoRA, no checkpointing": Case(
        "7b", 1, ["learner.lora_rank=16", "learner.gradient_checkpointing=false", "learner.micro_batch_tokens=4096"]
    ),
    "7b, LoRA, served": Case("7b", 1, ["learner.lora_rank=16", "stream.weights_address=tcp://127.0.0.1:5711"]),
    "7b, 8 ranks, no checkpointing": Case(
        "7b", 8, ["learner.gradient_checkpointing=false", "learner.micro_batch_tokens=4096"]
    ),
    "7b, LoRA, 2 ranks": Case("7b", 2, ["learner.lora_rank=16"]),
    "0.5b, eager": Case("0.5b", 1, ["learner.attention=eager"]),
    "0.5b, eager, float32, no checkpointing": Case(
        "0.5b", 1, ["learner.attention=eager", "model.dtype=float32", "learner.gradient_checkpointing=false"]
    ),
    "1.5b, LoRA, float32": Case(
        "1.5b", 1, ["learner.lora_rank=16", "model.dtype=float32", "learner.micro_batch_tokens=4096"]
    ),
    "0.5b, tree": Case("0.5b", 1, ["learner.micro_batch_tokens=8192"], tree=True),
    "1.5b, tree, no checkpointing": Case("1.5b", 1, ["learner.gradient_checkpointing=false"], tree=True),
    "7b, tree, LoRA, 2 ranks": Case("7b", 2, ["learner.lora_rank=16"], tree=True),
    "7b, LoRA, adapter": Case("7b", 1, ["learner.lora_rank=16", "producer.weights=adapter"]),
    "7b, QLoRA": Case("7b", 1, [*QLORA, *SHORT]),
    "7b, QLoRA, 2 ranks": Case("7b", 2, QLORA),
    "1.5b, QLoRA, float32": Case("1.5b", 1, [*QLORA, *SHORT, "model.dtype=float32"]),
    "7b, 8-bit AdamW": Case("7b", 1, ["learner.optimizer=adamw_8bit", *SHORT]),
}


class OneOfMany(Ranks):
    """The second rank, which keeps no copies in main memory. The others say what it says."""

    def share(self, value: Any) -> Any:  # noqa: ANN401
        return value

    def gather(self, value: Any) -> list[Any]:  # noqa: ANN401
        return [value]

    @property
    def first(self) -> bool:
        return False


def fake_model(path: str, dtype: str, device: str, quantization: str = "") -> Any:  # noqa: ANN401
    made = load_skeleton(path)
    kind = torch.bfloat16 if dtype == "auto" else getattr(torch, dtype)
    for module in made.modules():
        for name, old in list(module.named_parameters(recurse=False)):
            setattr(module, name, torch.nn.Parameter(torch.empty(old.shape, dtype=kind)))
        for name, old in list(module.named_buffers(recurse=False)):
            setattr(module, name, torch.empty(old.shape, dtype=old.dtype))
    made.tie_weights()
    if quantization:
        fake_quantize(made, kind)
    return made.train(False)


def fake_quantize(net: Any, dtype: torch.dtype) -> None:  # noqa: ANN401
    """Give a model the NF4 layers of bitsandbytes, whose own class of parameters cannot be fake."""
    plain = quantizable_layers(net)
    for name, old in [(name, module) for name, module in net.named_modules() if module in plain]:
        with unset_fake_temporarily():
            layer = Linear4bit(old.in_features, old.out_features, device="meta")
        packed, scales = torch.ops.bitsandbytes.quantize_4bit(old.weight.detach(), 64, "nf4", torch.uint8)
        layer.weight, layer.bias = torch.nn.Parameter(packed, requires_grad=False), old.bias
        state = QuantState(scales, old.weight.shape, torch.empty(16), 64, "nf4", dtype)
        vars(layer.weight).update(quant_state=state, compress_statistics=False, quant_type="nf4")
        net.set_submodule(name, layer)
    net.is_loaded_in_4bit = True
    compute_in(net, dtype)


def converted(module: torch.nn.Module, *arguments: Any, **options: Any) -> torch.nn.Module:  # noqa: ANN401
    """`Module.to` and `Module.float`, which cannot swap fake tensors."""
    for part in module.modules():
        for old in part.parameters(recurse=False):
            if type(old).__name__ != "DTensor":
                old.data = old.data.to(*arguments, **options)
    return module


@contextmanager
def faked(ranks: int) -> Iterator[None]:
    """Nothing has values in this block, so what reads them is left out."""

    def canary(net: Any, weights: Any, rounding: float, merged: bool, text: object) -> Canary:  # noqa: ANN401
        canary_logprobs(partial(publisher._forward, net, weights, merged), torch.zeros(LENGTH, dtype=torch.int64))
        return Canary(tokens=b"", logprobs=b"")

    with ExitStack() as stack:
        if ranks > 1:
            dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=ranks)
            stack.callback(dist.destroy_process_group)
            mesh = init_device_mesh("cpu", (ranks,))
            stack.enter_context(patch.object(sharding, "init_device_mesh", lambda *_: mesh))
        for target, name, value in (
            (model, "load_model", fake_model),
            (adapters, "MERGE_BLOCK", 1 << 40),  # a GPU merges whole tensors
            (logprobs, "CPU_CHUNK", logprobs.CHUNK),
            (logprobs, "FUSED_DEVICES", ("cpu",)),
            (fused_logits, "scores_kernel", MagicMock(**{"__getitem__.return_value": lambda *_, **__: None})),
            (fused_logits, "slopes_kernel", MagicMock(**{"__getitem__.return_value": lambda *_, **__: None})),
            (adamw_8bit, "create_dynamic_map", lambda signed: torch.empty(256)),
            (torch.nn.Module, "to", converted),
            (torch.nn.Module, "float", lambda module: converted(module, torch.float32)),
            (forward_backward, "_metrics", lambda *_: StepMetrics.joined([])),
            (trainer.random_states, "capture", lambda device: b""),
            (publisher, "canary_of", canary),
            (publisher, "rounding_of", lambda *_, **__: 1.0),
            (publisher, "fast_products", lambda *_: ExitStack()),
            (update_kl, "fast_products", lambda *_: ExitStack()),
            (MemTracker, "_pre_fw_hook", lambda *_: None),
            (MemTracker, "_post_fw_hook", lambda *_: None),
            (MemTracker, "_pre_bw_hook", lambda *_: None),
            (MemTracker, "_post_bw_hook", lambda *_: None),
        ):
            stack.enter_context(patch.object(target, name, value))
        stack.enter_context(patch("transformers.masking_utils.find_packed_sequence_indices", lambda ids: None))
        stack.enter_context(patch.object(update_kl, "float", lambda entropy: 0.0, create=True))
        stack.enter_context(FakeTensorMode(allow_non_fake_inputs=True))
        yield


def full_passes(config: Config, count: int, *, tree: bool) -> list[Sample]:
    prompt, response, group = (1024, 128, 8) if tree else (PROMPT, config.max_length - PROMPT, 1)
    groups = count * max(1, config.learner.micro_batch_tokens // (prompt + group * response))
    rows = [
        Sample.of(np.full(prompt, number, np.int32), np.full(response, j, np.int32), np.zeros(response, np.float32))
        for number in range(groups)
        for j in range(group)
    ]
    return [replace(row, advantage=1.0) for row in rows]


def tracked(config: Config, size: int, *, tree: bool = False) -> dict[str, int]:
    """Return the peaks of two full passes with their step and its measurement, and of publishing."""
    ranks, rows = OneOfMany(0, size), full_passes(config, 2 * size, tree=tree)
    probe = [Sample.of(row.prompt_ids, row.response_ids[:MAX_TOKENS]) for row in rows[:MAX_PROMPTS]]
    with faked(size), patch.dict(BLOCK, cpu=BLOCK["cuda"]):
        net = model.load_and_shard(config.model.source, config, ranks)
        training = trainer.Trainer(config, net, ranks)
        passes = training._gradient
        if tree:
            passes.planner = PassPlanner.on("cuda", config.learner.micro_batch_tokens, size, TreeCosts.of(net, "cuda"))
            assert passes.planner.shares(rows)
        kept = [t for one in filter(None, (net, passes.reference)) for t in one.parameters()]
        kept += (training.rounded_weights() or {}).values()
        kept += [t.quant_state.absmax for t in kept if is_quantized(t)]
        kept += [t for t in torch.utils._pytree.tree_leaves(training.state_dict()) if isinstance(t, torch.Tensor)]

        def peak(work: Any) -> int:  # noqa: ANN401
            tracker = MemTracker()
            tracker.track_external(*kept)
            with tracker:
                work()
            return sum(of_device["Total"] for of_device in tracker.get_tracker_snapshot("peak").values())

        def step() -> None:
            (packed,) = passes.prepare([[forward_backward.Part(rows, 1.0, 0, False)]], lambda: None)
            with passes.rounded.in_use():
                passes.accumulate(packed, None, GradientFilter(None), 0, lambda: None)
            if measures_in_float32(config):
                update_kl.UpdateKl(config, net, ranks, passes.pack_rows(probe), lambda: None)
            training._optimizers.step(1.0)
            training._optimizers.zero_grad()

        if size > 1:
            step()  # the first time, DTensor finds the shapes of results with tensors of full size
        publishing = publisher.Publisher(config, Path(), net, None, ranks)
        publish = partial(publishing.publish, 0, 0, rounded=training.rounded_weights())
        return {"training": peak(step), "publishing": peak(publish)}


def compare(case: Case, layers: int = 0) -> dict[str, dict[str, float]]:
    """Return the tracked and the estimated GiB of training and publishing. `layers` makes the model less deep."""
    vocabulary, hidden, depth, heads, key_value_heads, mlp = SIZES[case.size]
    with tempfile.TemporaryDirectory() as folder:
        Qwen2Config(
            vocab_size=vocabulary,
            hidden_size=hidden,
            num_hidden_layers=layers or depth,
            num_attention_heads=heads,
            num_key_value_heads=key_value_heads,
            intermediate_size=mlp,
            tie_word_embeddings=case.size != "7b",
        ).save_pretrained(folder)
        config = load_config(EXAMPLE, [f"model.path={folder}", "learner.device=cpu", *case.overrides])
        with patch.object(memory_needs, "CPU_LOGITS_BYTES", memory_needs.LOGITS_BYTES):
            estimate = learner_memory(config, shape_of(folder), case.ranks)
        estimated = {"training": estimate.training, "publishing": estimate.publishing}
        found = tracked(config, case.ranks, tree=case.tree)
    return {phase: {"tracked": found[phase] / 2**30, "estimated": estimated[phase] / 2**30} for phase in found}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("cases", nargs="*", default=list(CASES), help=f"of {list(CASES)}")
    arguments.add_argument("--layers", type=int, default=0, help="in the place of the models' own number")
    options = arguments.parse_args()
    cases = {}
    for name in options.cases:
        cases[name] = compare(CASES[name], options.layers)
        say(
            f"{name}: "
            + ", ".join(f"{k} {v['estimated']:.2f} of {v['tracked']:.2f} GiB" for k, v in cases[name].items())
        )
    finish(
        {"benchmark": "memory", "machine": machine(), "layers": options.layers, "cases": cases}, as_json=options.json
    )


if __name__ == "__main__":
    main()
