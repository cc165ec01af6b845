"""`gvm-stream eval`: the held-out accuracy of a checkpoint, measured with the same engine and verifier as in a
producer.

Unless the engine takes adapters, an adapter is merged in a temporary folder below TMPDIR. With `vllm-server`, every
whole model is written there and loaded into the servers, which must see that folder and must not be serving a run.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import numpy as np
import trio
from msgspec.structs import replace

from gvm_stream.allocator.statistics.reward_scale import RewardFloor
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.rows import set_row
from gvm_stream.broker.resume.allowed_changes import read_config
from gvm_stream.commands.eval_weights import as_whole_model, with_weights
from gvm_stream.common.processes.event_loop import run_process
from gvm_stream.config import Config
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.data import chat_template
from gvm_stream.config.rules.model import float16
from gvm_stream.errors import DataError, ModelError, StreamError, plain
from gvm_stream.methods.whole_groups import MIN_GROUP
from gvm_stream.models.files import is_adapter
from gvm_stream.models.identity import token_ids
from gvm_stream.producers.engine_thread import Completed, EngineDied, Event, run_engine
from gvm_stream.producers.engines.base import Completion, Engine, Request
from gvm_stream.producers.engines.stopping import with_stop_strings
from gvm_stream.producers.engines.vllm import environment
from gvm_stream.producers.main import prepare_engine
from gvm_stream.producers.tools import run_episodes
from gvm_stream.runner.display.report.file import load_report, report_file
from gvm_stream.sample import SampleKind
from gvm_stream.stream.protocol.image_client import with_local_images
from gvm_stream.stream.report.diagnosis import lost_rewards
from gvm_stream.stream.report.heldout_scores import choose_measure
from gvm_stream.tasks.data.added_rows import held_out_as_stored
from gvm_stream.tasks.data.inherited_split import AncestorPrompts, ancestor_prompts
from gvm_stream.tasks.data.judged_groups import grouped_parts
from gvm_stream.tasks.data.prompt_store import left_out, load_prompt_set, samples_heldout
from gvm_stream.tasks.data.prompts import Prompt, PromptSet, measured
from gvm_stream.tasks.environments.tools.check import check_tools
from gvm_stream.tasks.environments.tools.functions import data_with_tools
from gvm_stream.verify.outages import scoring
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.reward.history import GUESSED, warns_of_guess
from gvm_stream.verify.stats import PoolStats
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable, VerifyItem

NOT_ENDED = VerdictUnscorable("the rollout did not end", "environment")
BLANK = VerifyItem(answer="", response="")
NEARLY_ALL = 0.9
"""Share of truncated responses above which there is a warning."""


def evaluate(config: Config, checkpoint: Path | None, *, as_json: bool, source: Path | None = None) -> str:
    """Return the accuracy over `eval.prompts` held-out prompts with `eval.samples` samples each, as a sentence or as
    JSON. If the `source` of the configuration is a run, the held-out prompts are chosen as in that run."""
    of_run = source and report_file(source)
    folder = of_run.parent if of_run and of_run != source else None
    refuse(chat_template(config))
    refuse(float16(config, "model.path", config.model.source))
    if config.producer.engine == "vllm":
        environment.prepare(config.model.source)  # before transformers is imported
    with as_whole_model(config, checkpoint) as whole, TemporaryDirectory(prefix="gvm-stream-") as scratch:
        return _evaluate(whole, config, checkpoint, folder, Path(scratch), as_json=as_json)


def _without_added_rows(prompts: PromptSet, config: Config, folder: Path) -> PromptSet:
    """Return prompts whose held-out share is that of the run in `folder`, although rows were added to its data."""
    with suppress(DataError):  # the run has no prompts here
        if config.data.holds_out_share and (stored := load_prompt_set(folder / "prompts.msgpack")).earlier_sizes:
            return replace(prompts, heldout=held_out_as_stored(stored, prompts, config.data))
    return prompts


def _ancestors(folder: Path | None, config: Config) -> AncestorPrompts:
    """Return what the run in `folder` has inherited its split from, whichever model is evaluated."""
    stored = read_config(folder / "config.json") if folder else None
    return ancestor_prompts((stored or config).model.path)


def _evaluate(
    config: Config, run: Config, checkpoint: Path | None, folder: Path | None, scratch: Path, *, as_json: bool
) -> str:
    """`config` names the model to evaluate, and `run` is the configuration as it was given, by the run in `folder`
    if there is one."""
    from gvm_stream.tasks.data.context_window import end_token_ids, require_room
    from gvm_stream.tasks.data.environment_tasks import prepare_tasks
    from gvm_stream.tasks.data.prepare import load_tokenizer, prepare_prompts

    tokenizer = load_tokenizer(config.model.source, chat_template=config.data.chat_template)
    require_room(config if str(checkpoint) == config.model.path else run)  # not by a temporary name
    end_tokens = end_token_ids(tokenizer, config.model.source)
    name = str(checkpoint or run.model.path)
    if config.environment.multi_turn:
        # A renderer is chosen by the name of the model, so a checkpoint gets that of the model it was made from.
        run = run if token_ids(run.model.source) == token_ids(config.model.source) else config
        check_tools(run)
    ancestors = _ancestors(folder, run)
    if config.environment.id:
        prompts = prepare_tasks(run, tokenizer, end_tokens=end_tokens)
    elif config.data.images:
        from gvm_stream.commands.eval_images import new_prompts, stored_prompts

        stored = stored_prompts(folder, run, config.model.source) if folder else None
        prompts = stored or new_prompts(config, end_tokens, scratch, ancestors)
        config = replace(config, run=replace(config.run, dir=str(folder if stored else scratch)))
    else:
        prompts = prepare_prompts(
            data_with_tools(config), tokenizer, end_tokens=end_tokens, verifier=config.verifier, ancestors=ancestors
        )
        prompts = _without_added_rows(prompts, config, folder) if folder else prompts
    if not prompts.heldout:
        key = "environment.heldout_args" if config.environment.id else "data.heldout"
        raise DataError(
            f"data.heldout_share = {config.data.heldout_share:g} holds out no prompt, so there is nothing to evaluate "
            f"on; expected --{key}=..."
        )
    bad_rows = prompts.bad_rows
    if prompt_sources(config.data, "heldout"):  # or else the held-out prompts may be a share of the training rows
        bad_rows = tuple(bad for bad in bad_rows if bad.split.startswith("heldout"))
    sampled = not folder or samples_heldout(folder / "prompts.msgpack")
    prompts = replace(prompts, train=(), bad_rows=bad_rows, sampled=sampled)
    heldout, unused = measured(prompts, config.eval.prompts), left_out(prompts, config.eval.prompts)
    heldout = [replace(one, columns=with_local_images(config, one.columns, one.tokens)) for one in heldout]
    make, decode = with_stop_strings(config, *prepare_engine(config, "eval"))
    make = partial(with_weights, make, config, required=checkpoint is not None or is_adapter(run.model.source))
    comparing = () if config.environment.id else grouped_parts(config, heldout)
    asked = [prompt for prompt in heldout for _ in range(max(config.eval_samples(), MIN_GROUP * bool(comparing)))]
    completions, verdicts = _scored(config, run, make, decode, asked, comparing, _end_of_run(run, folder))
    found = EvalRound(0, 0, planned=len(asked), left=0, queue=[])
    for prompt, completion, verdict in zip(asked, completions, verdicts, strict=True):
        if isinstance(verdict, VerdictScored):
            cut = completion.finish == "length" and config.verifier.overlong.mode != "score" and not verdict.accepted
            stand_in = completion.stand_in or cut or bool(verdict.error)
            found.add(prompt.id, verdict.reward, success=verdict.accepted and not stand_in, stand_in=stand_in)
            found.parts.add(verdict.parts, failed=bool(verdict.error))
    found.lower_stand_ins(RewardFloor())
    guessed = any(isinstance(one, VerdictScored) and one.guessed for one in verdicts)
    if warns_of_guess(config.verifier) and guessed:
        sys.stderr.write(f"warning: {GUESSED}\n")
    truncated = sum(completion.finish == "length" for completion in completions)
    result = {
        "model": name,
        "accuracy": found.accuracy,
        "standard_error": found.standard_error,
        "reward": found.reward,
        "parts": found.parts.means(),
        "prompts": len(heldout),
        "samples": len(found.rewards),
        "unscorable": len(verdicts) - len(found.rewards),
        "truncated": truncated,
        "mean_tokens": sum(c.sampled.size for c in completions) / len(completions),
        "pass_at_k": found.pass_at_k,
        "sets": {name: set_row(part) for name, part in found.by_set().items()},
        "left_out": unused,
    }
    if truncated > NEARLY_ALL * len(completions):
        ends = " or ".join(repr(tokenizer.decode([token])) for token in end_tokens) or "not known"
        key = "eval" if config.eval.max_tokens else "sampling"
        sys.stderr.write(
            f"warning: {truncated} of {len(completions)} responses were truncated at {key}.max_tokens = "
            f"{config.eval_sampling.max_tokens}; these are too few, or the model does not write its end token "
            f"({ends}){lost_rewards(config.verifier.overlong.mode)}\n"
        )
    if as_json:
        return msgspec.json.encode(result).decode()
    return _in_words(found, result, config.eval_sampling.temperature, guessed=guessed)


def _end_of_run(config: Config, folder: Path | None) -> VerifyItem:
    """Return an empty item with the progress that rewards are told, which is that of the run's own evaluations."""
    steps, epoch = float(config.run.steps), config.run.epochs or 1.0
    with suppress(DataError):
        steps, epoch = (folder and load_report(folder).get("heldout_scored_at")) or (steps, epoch)
    return replace(BLANK, step=int(steps), max_steps=int(steps), epoch=epoch)


def _scored(
    config: Config,
    run: Config,
    make: Callable[[], Engine],
    decode: Callable[[Sequence[int]], str],
    asked: Sequence[Prompt],
    comparing: Sequence[str],
    blank: VerifyItem,
) -> tuple[list[Completion], list[Verdict]]:
    """Return a rollout and its verdict for each of the prompts `asked`."""
    if config.environment.id:
        completions = run_process(partial(play, run, make, asked, blank))
        verdicts = [completion.verdict or NOT_ENDED for completion in completions]
    elif config.environment.multi_turn:
        completions = run_process(partial(play, run, make, asked, blank))
        ended = [n for n, completion in enumerate(completions) if completion.messages]
        judged = judge(config, [asked[n] for n in ended], [completions[n] for n in ended], decode, comparing, blank)
        by_number = dict(zip(ended, judged, strict=True))
        verdicts = [by_number.get(n, one.verdict or NOT_ENDED) for n, one in enumerate(completions)]
    else:
        engine = make()
        completions = generate(engine, config, asked)
        engine.close()
        if failed := [one for one in completions if one.finish == "error"]:
            raise ModelError(f"the engine has failed at {len(failed)} of {len(asked)} responses: {failed[0].error}")
        verdicts = judge(config, asked, completions, decode, comparing, blank)
    return completions, verdicts


def _in_words(found: EvalRound, result: dict[str, Any], temperature: float, *, guessed: bool) -> str:
    measure = choose_measure([(found.accuracy, found.reward)], guessed=True) if guessed else "accuracy"

    def score(part: EvalRound) -> str:
        if measure == "accuracy":
            return f"{part.accuracy:.3f} (standard error {part.standard_error:.3f})"
        error = part.reward_standard_error
        return f"{part.reward:.3f}" + ("" if error is None else f" (standard error {error:.3f})")

    sets = "".join(f"\n  {name}: {score(part)}" for name, part in found.by_set().items())
    if found.rewards != found.accepted or found.parts.sums:
        parts = "".join(f", {plain(name)} {mean:.3f}" for name, mean in found.parts.means().items())
        sets += f"\nmean reward {found.reward:.3f}{parts}"
    sets += "".join(f"\n{plain(entry['text'])}" for entry in result["left_out"])
    decoding = f"sampled at eval.temperature = {temperature:g}" if temperature else "greedy"
    return (
        f"held-out {measure} {score(found)} of {result['model']}: "
        f"{result['prompts']} prompts, {len(found.rewards)} scored samples, {result['unscorable']} unscorable, "
        f"{result['truncated']} truncated, {result['mean_tokens']:.1f} tokens on average, {decoding}{sets}"
    )


def judge(
    config: Config,
    prompts: Sequence[Prompt],
    completions: Sequence[Completion],
    decode: Callable[[Sequence[int]], str],
    comparing: Sequence[str] = (),
    blank: VerifyItem = BLANK,
) -> list[Verdict]:
    items = [
        completion.item(
            replace(
                blank,
                answer=prompt.answer,
                question=prompt.text,
                columns=prompt.columns,
                kind=prompt.verifier,
                prompt=prompt.id,
                max_tokens=config.eval_sampling.max_tokens,
            ),
            decode,
        )
        for prompt, completion in zip(prompts, completions, strict=True)
    ]
    groups = [list(group) for _, group in groupby(items, attrgetter("prompt"))]
    return run_process(partial(scoring.evaluate, config.verifier, groups, comparing))


async def play(
    config: Config, make: Callable[[], Engine], prompts: Sequence[Prompt], blank: VerifyItem = BLANK
) -> list[Completion]:
    """Return one rollout in the environment for each prompt, in the order of the prompts."""
    send, events = trio.open_memory_channel[Event](math.inf)
    done: dict[int, Completion] = {}
    outages = OutageWatch(config.verifier.outage_s, PoolStats())

    async def fail_if_given_up() -> None:
        raise StreamError(await outages.given_up())

    async with (
        run_engine(make, send) as engine,
        run_episodes(config, engine, events, outages) as episodes,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(fail_if_given_up)
        waiting = deque(enumerate(prompts))
        while len(done) < len(prompts):
            while waiting and len(episodes.progress) < config.producer.slots:
                number, prompt = waiting.popleft()
                episodes.submit([request(config, number, prompt, blank)])
            event = await episodes.events.receive()
            if isinstance(event, EngineDied):
                raise event.error
            if isinstance(event, Completed):
                done.update((completion.id, completion) for completion in event.completions)
        nursery.cancel_scope.cancel()
    return [done[i] for i in range(len(prompts))]


def request(config: Config, number: int, prompt: Prompt, blank: VerifyItem = BLANK) -> Request:
    return Request(
        id=number,
        prompt_tokens=np.frombuffer(prompt.tokens, "<i4"),
        max_tokens=config.eval_sampling.max_tokens,
        temperature=config.eval_sampling.temperature,
        top_p=config.eval_sampling.top_p,
        top_k=config.eval_sampling.top_k,
        min_p=config.eval_sampling.min_p,
        stop=config.sampling.stops,
        kind=SampleKind.EVALUATION,
        judged=replace(blank, columns=prompt.columns, kind=prompt.verifier, prompt=prompt.id),
    )


def generate(engine: Engine, config: Config, prompts: Sequence[Prompt]) -> list[Completion]:
    """Return one completion for each prompt, in the order of the prompts."""
    for i, prompt in enumerate(prompts):
        engine.submit(request(config, i, prompt))
    done: dict[int, Completion] = {}
    while engine.has_work():
        done.update((completion.id, completion) for completion in engine.step())
    return [done[i] for i in range(len(prompts))]
