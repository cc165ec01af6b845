"""A test that runs before a producer takes work: does its engine report the log-probs that the learner will compute?

An engine that reports log-probs before the temperature is applied, or that samples with a repetition penalty from the
checkpoint's own configuration, runs without errors but trains badly. In bfloat16 such a fault can be smaller than
rounding. It has a direction, though, and rounding has none: so the test also asks whether the log-probs fit a known
fault clearly better than they fit plain sampling.

It can miss a presence penalty, since its short responses repeat few tokens. External servers get a random adapter only
if the producer can write to `run.dir` and `stream.weights_address` is unset; otherwise only their base is tested.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from gvm_stream.config import ProducerSection
from gvm_stream.errors import ModelError
from gvm_stream.models.dtypes import has_16_bits, overflow_advice
from gvm_stream.models.loading import model_config
from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Completion, Engine, Float32, Request
from gvm_stream.producers.reference_logits import reference_logits, threads_for
from gvm_stream.stream.weights.canary import canary_tokens

TEMPERATURES = (0.5, 1.0, 1.5)
RESPONSES, TOKENS, PROMPT = 3, 16, 6
"""Number of responses at each temperature, tokens per response, and tokens of the prompt."""
LIMIT = {"float32": 2e-3, "float16": 0.02, "bfloat16": 0.05}
"""Mean log-prob difference in nats that always passes, by `model.dtype`."""
ROUNDINGS = {"float32": 5.0, "float16": 2.5, "bfloat16": 2.5}
"""Multiple of the model's measured rounding error that also passes, by `model.dtype`."""
EVIDENCE = 3.0
"""Number of standard errors by which a fault must fit better. For a correct engine it fits worse."""
UNEXPLAINED = 0.9
"""Largest share of the mean difference that such a fault may leave."""
JUDGED_PASSES = 8
"""Approximate number of times that judging reads the logits."""


class EarlySamples(NamedTuple):
    """Samples that an engine has drawn with the weights in the model's own files."""

    samples: list[tuple[Request, Completion]]
    fingerprint: Float32


def sample_early(engine: Engine, model_path: str, max_length: int, images: PromptImages | None = None) -> EarlySamples:
    """Draw the samples of the test before the learner has published weights. Its first ones are usually the same."""
    vocabulary = model_config(model_path).get_text_config().vocab_size
    samples = sample(engine, vocabulary, max_length, images.tokens(PROBE).tolist() if images else [])
    return EarlySamples(samples, _fingerprint(engine, samples))


def _fingerprint(engine: Engine, samples: Sequence[tuple[Request, Completion]]) -> Float32:
    """Return log-probs that tell whether the engine's weights have changed."""
    request, completion = samples[0]
    return engine.score(np.concatenate([request.prompt_tokens, completion.tokens[:1]]))


def self_test(
    engine: Engine,
    weights: Path,
    *,
    model_path: str,
    dtype: str,
    max_length: int,
    suspect: str = "",
    images: PromptImages | None = None,
    early: EarlySamples | None = None,
    quantization: str = "",
) -> None:
    """Sample at three temperatures and compare the log-probs with those of one forward pass of transformers on the CPU,
    in the model's dtype. With `images`, every prompt has the built-in image.

    The engine must have loaded the file `weights`, whose architecture is that of `model_path`, and must have no work.
    Raise `ModelError` if the log-probs differ or a response fails. Its message ends with the `suspect`. The `early`
    samples are judged in place of new ones if the engine computes exactly as it did when it drew them.
    """
    config = model_config(model_path).get_text_config()
    image = images.tokens(PROBE).tolist() if images else []
    if early and np.array_equal(early.fingerprint, _fingerprint(engine, early.samples)):
        samples = early.samples
    else:
        samples = sample(engine, config.vocab_size, max_length, image)
    rows = [[*request.prompt_tokens.tolist(), *completion.tokens.tolist()] for request, completion in samples]
    logits, rounding = reference_logits(
        model_path, weights, dtype, rows, images.kwargs if images else None, quantization
    )
    if (advice := overflow_advice(dtype)) and not logits.isfinite().all():
        raise ModelError(f"the logits with which the engine's self-test compares are not finite{advice}")
    if images:
        first = np.flatnonzero(samples[0][0].prompt_tokens < 0).max()
        samples = [
            (replace(one, prompt_tokens=images.vocabulary_ids(one.prompt_tokens[first:])), end) for one, end in samples
        ]
        suspect += " Every prompt has an image: does the engine see it?"
    experts = bool(getattr(config, "num_experts_per_tok", 0))
    with threads_for(JUDGED_PASSES * logits.nbytes):
        judge(samples, logits, rounding, dtype, experts=experts, suspect=suspect)


def min_length(images: PromptImages | None) -> int:
    """Return the least `max_length` of an engine that is to be tested."""
    return 1 + len(images.tokens(PROBE)) + PROMPT + TOKENS if images else 0


def suspect_of(producer: ProducerSection) -> str:
    """Return a sentence about a setting with which the engine is known to sample wrongly, or an empty string."""
    known = "vLLM's speculative decoding samples wrongly on a CPU (vllm-project/vllm#55005)"
    for key, value in producer.engine_options.items() if producer.engine == "vllm" else ():
        if value and key.startswith(("speculative_", "spec_")):
            return f" {known}; leave out producer.engine_options.{key}."
    return f" Has a server --speculative-config? {known}." if producer.servers else ""


def sample(
    engine: Engine, vocabulary: int, max_length: int, image: Sequence[int] = ()
) -> list[tuple[Request, Completion]]:
    """Return the requests of the test with their ends. Each prompt repeats itself, so that a model tends to continue
    with tokens that a penalty would hit. The tokens of an `image` follow the first token, which all prompts then
    share."""
    tokens, length = canary_tokens(vocabulary).numpy().astype(np.int32), min(PROMPT, max_length - 1)
    before = np.array([tokens[0], *image] if image else [], np.int32)
    requests = [
        Request(
            id=-1 - i,
            prompt_tokens=np.concatenate([before, np.resize(tokens[3 * i : 3 * i + 3], length)]),
            max_tokens=min(TOKENS, max_length - length),
            temperature=TEMPERATURES[i // RESPONSES],
        )
        for i in range(len(TEMPERATURES) * RESPONSES)
    ]
    for request in requests:
        engine.submit(request)
    ended: dict[int, Completion] = {}
    while engine.has_work():
        ended |= {completion.id: completion for completion in engine.step()}
    for completion in ended.values():
        if completion.finish not in ("stop", "length"):
            raise ModelError(f"the engine's self-test failed: {completion.error or completion.finish}")
    return [(request, ended[request.id]) for request in requests]


def judge(
    samples: Sequence[tuple[Request, Completion]],
    logits: Tensor,
    rounding: float,
    dtype: str,
    *,
    experts: bool = False,
    suspect: str = "",
) -> None:
    """Raise `ModelError` unless the samples are from plain sampling by these logits [rows, length, V], which rounding
    moves by `rounding` nats. In a model with `experts`, rounding sends a few tokens to other experts, which changes
    them far more; so a difference counts only if it shows in at least half of the tokens."""
    found: dict[str, list[Tensor]] = defaultdict(list)
    for (request, completion), row in zip(samples, logits, strict=True):
        tokens = torch.tensor([*request.prompt_tokens.tolist(), *completion.tokens.tolist()])
        first = len(request.prompt_tokens) - 1
        for name, expected in _samplers(row[first : len(tokens) - 1].float(), tokens, request.temperature):
            found[name].append((torch.tensor(completion.logprobs) - expected).abs())
    errors = {name: torch.cat(parts) for name, parts in found.items()}
    plain = errors.pop("")
    evident = [name for name, other in errors.items() if _evidence(plain - other) > EVIDENCE]
    fault = min(evident, key=lambda name: float(errors[name].mean()), default="")
    advice = (
        "does it have the learner's weights, report log-probs after the temperature is applied, and sample without "
        f"penalties, top-k or top-p of the checkpoint's generation_config.json?{suspect} "
        "(producer.self_test = false skips this test)"
    )
    temperatures = torch.tensor([request.temperature for request, end in samples for _ in end.tokens])
    for temperature in TEMPERATURES:
        here = plain[temperatures == temperature]
        scale = 1 / min(temperature, 1)  # a low temperature enlarges the rounding of logits
        least = LIMIT[dtype] * (scale if has_16_bits(dtype) else 1)
        mean, limit = float(here.mean()), max(least, ROUNDINGS[dtype] * rounding * scale)
        if not (here.clamp(max=2 * limit).mean() if experts else mean) < limit:
            raise ModelError(
                f"the engine's log-probs at temperature {temperature:g} differ from the learner's by {mean:.3g} nats "
                f"on average, less than {limit:.3g} was expected: {advice}"
            )
    if fault and errors[fault].mean() < UNEXPLAINED * plain.mean():
        raise ModelError(
            f"the engine's log-probs differ from the learner's by {plain.mean():.3g} nats on average, and by only "
            f"{errors[fault].mean():.3g} from those with {fault}: {advice}"
        )


def _samplers(logits: Tensor, tokens: Tensor, temperature: float) -> Iterator[tuple[str, Tensor]]:
    """Yield plain sampling, without a name, and then each known fault: its name, and the log-probs [T] that it gives to
    the last `tokens`, whose logits are [T, V]. Penalties change only the few tokens that occur, so the rest of the
    vocabulary is summed once for all of them."""
    length = len(logits)
    logits, top = logits - (top := logits.amax(-1, keepdim=True)), top / temperature  # `exp` cannot overflow
    sampled, buffer = logits.gather(1, tokens[-length:, None])[:, 0], torch.empty_like(logits)

    def weights(temperature: float) -> Tensor:
        return torch.div(logits, temperature, out=buffer).clamp_(min=-80.0).exp_()  # underflows are slow

    def at(temperature: float) -> Tensor:
        return sampled / temperature - weights(temperature).sum(-1).log()

    yield "", (logprobs := at(temperature))
    yield "no temperature", at(1.0)
    for factor in (0.8, 0.95, 1.05, 1.25):
        yield f"{factor:g} times the temperature", at(temperature * factor)

    occurring, places = torch.unique(tokens, return_inverse=True)
    counts = torch.nn.functional.one_hot(places[:-1], len(occurring)).cumsum(0)[-length:]
    plain, own = logits[:, occurring] / temperature + top, counts - counts[0]
    rest = weights(temperature).index_fill_(1, occurring, 0.0).sum(-1).log() + top[:, 0]

    def penalised(scores: Tensor) -> Tensor:
        return scores.gather(1, places[-length:, None])[:, 0] - scores.logsumexp(-1).logaddexp(rest)

    for penalty in (1.02, 1.05, 1.2):
        scores = plain.where(counts == 0, torch.minimum(plain / penalty, plain * penalty))
        yield f"a repetition penalty of {penalty:g}", penalised(scores)
    for penalty in (0.2, 0.6):
        yield f"a presence penalty of {penalty:g}", penalised(plain - (own > 0) * (penalty / temperature))

    likeliest = logits.topk(min(logits.shape[1], 4096)).values / temperature
    yield "top-k", sampled / temperature - likeliest[:, :50].logsumexp(-1)
    shares = (likeliest + (logprobs - sampled / temperature)[:, None]).exp()
    mass = shares.where(shares.cumsum(-1) - shares < 0.95, 0.0).sum(-1).clamp(min=0.95)
    yield "top-p", logprobs - mass.log()


def _evidence(gains: Tensor) -> float:
    """Return the sum of the tokens' gains in standard errors. Neither the size of rounding nor a few outliers, as from
    experts that are chosen differently, can make it large. Gains are cut to ±0.2 nats, so that all clear cases count
    alike, and the smallest count for nothing."""
    gains = gains.clamp(-0.2, 0.2)
    return float(gains.sum() / (gains.square().sum() + 0.01).sqrt())
