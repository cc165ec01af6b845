"""Prepares the prompts of a run before it starts: usable rows become prompts, and the others are reported.

`python -m gvm_stream.tasks.data.prepare CONFIG_JSON OUT` does this in a separate process, so that the allocator does
not have to import a tokenizer library.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from gvm_stream.common.processes.program import run_program
from gvm_stream.common.processes.system import PARENT, end_with_parent
from gvm_stream.config import Config, DataSection, VerifierSection
from gvm_stream.config.data import PromptSource, prompt_sources
from gvm_stream.config.file import read_written
from gvm_stream.config.verifier import used_kinds
from gvm_stream.errors import ConfigError, DataError, GvmStreamError
from gvm_stream.methods.whole_groups import group_problem
from gvm_stream.models.tokens import load_tokenizer as load_tokenizer
from gvm_stream.models.vision.image_ids import image_ids
from gvm_stream.tasks.data.categories import MAX_CATEGORIES
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.context_window import end_token_ids, require_embeddings, require_room
from gvm_stream.tasks.data.duplicates import repeat_key
from gvm_stream.tasks.data.environment_tasks import prepare_tasks
from gvm_stream.tasks.data.features import require_features, with_categories, with_estimates
from gvm_stream.tasks.data.heldout_split import count_trained_on, heldout_share, heldout_twins
from gvm_stream.tasks.data.heldout_split import is_held_out as is_held_out
from gvm_stream.tasks.data.inherited_split import NO_ANCESTORS, AncestorPrompts, ancestor_prompts, inherited_split
from gvm_stream.tasks.data.judged_groups import grouped_parts
from gvm_stream.tasks.data.prompt_store import describe_bad_rows, save_prompt_set
from gvm_stream.tasks.data.prompts import BadRow, Prompt, PromptSet, label, set_of
from gvm_stream.tasks.data.rows.source import SourceRows
from gvm_stream.tasks.data.sources import Split
from gvm_stream.tasks.environments.tools.functions import data_with_tools
from gvm_stream.tasks.images.staged import move_staged_images
from gvm_stream.tasks.images.store import IMAGES, ImageStore
from gvm_stream.verify.code import shared_sandbox
from gvm_stream.verify.gold_answers import require_settings

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


ANY_TEXT = VerifierSection(kind="exact")
"""Verifier settings that accept any gold answer, except a remark that stands in place of an answer."""


def prepare_prompts(
    data: DataSection,
    tokenizer: PreTrainedTokenizerBase,
    *,
    end_tokens: tuple[int, ...],
    verifier: VerifierSection = ANY_TEXT,
    store: ImageStore | None = None,
    source: str = "",
    ancestors: AncestorPrompts = NO_ANCESTORS,
) -> PromptSet:
    """Read, check and encode the rows of both splits. Rows whose gold answer `verifier` cannot read are left out.

    If there is no source of held-out prompts, a hash of its task decides whether a prompt is held out
    (`heldout_split.py`), so the order of the rows has no influence. Tasks of the model's `ancestors` stay on their
    side. If two sets of training prompts have the same prompt, the first set keeps it. Raise DataError if a set has no
    usable row.

    With `data.images`, the images are put into `store` if there is one. `source` is that of `PromptEncoder`.
    """
    with shared_sandbox(verifier.code):
        encoder = PromptEncoder(tokenizer, data, end_tokens, source)
        return _prepare(data, encoder, end_tokens, verifier, store, ancestors)


def _prepare(
    data: DataSection,
    encoder: PromptEncoder,
    end_tokens: tuple[int, ...],
    verifier: VerifierSection,
    store: ImageStore | None,
    ancestors: AncestorPrompts,
) -> PromptSet:
    bad_rows: list[BadRow] = []
    heldout: list[Prompt] = []
    own_heldout = prompt_sources(data, "heldout")
    held_rows: list[tuple[SourceRows, dict[str, str]]] = []  # each with its rows' ids as held-out prompts
    for source in own_heldout:
        rows = _read(source, verifier, "heldout", encoder, store)
        bad_rows += rows.bad_rows()
        heldout += rows.prompts().values()
        held_rows.append((rows, {prompt.id: prompt.id for prompt in rows.prompts().values()}))
    sets = [(source, _read(source, verifier, "train", encoder, store)) for source in prompt_sources(data, "train")]
    training_sets = [rows.prompts().values() for _, rows in sets]
    inherited = inherited_split([*chain(heldout, *training_sets)], ancestors, data)
    by_hash: set[str] = set()
    share: set[str] = set()
    if data.heldout_share and not own_heldout:
        by_hash = heldout_share(training_sets, data)
        share = {id for prompts in training_sets for id in inherited.share_of(prompts, by_hash)}
    taken: dict[tuple[str, str, str], str] = {}
    train: list[Prompt] = []
    categories: dict[str, dict[str, str | None]] = {}
    for source, rows in sets:
        before, reported = len(train), len(bad_rows)
        bad_rows += rows.bad_rows()
        twins = heldout_twins(rows.prompts().values(), heldout, data) if own_heldout else {}
        held_rows.append((rows, held_ids := dict[str, str]()))
        for name, labels in rows.categories.items():
            if name in categories or len(categories) < MAX_CATEGORIES:
                categories.setdefault(name, {}).update(labels)
        for row, prompt in rows.prompts().items():
            if other := twins.get(prompt.id) or taken.get(repeat_key(prompt, data)):
                problem = "heldout_in_train" if prompt.id in twins else "duplicate"
                detail = f"the same prompt as {other}"
                bad_rows.append(BadRow(split=label("train", source.name), row=row, problem=problem, detail=detail))
            elif prompt.id in share:
                heldout.append(msgspec.structs.replace(prompt, id=f"{label('heldout', source.name)}-{row}"))
                held_ids[prompt.id] = heldout[-1].id
            else:
                train.append(prompt)
        bad_rows[reported:] = sorted(bad_rows[reported:], key=lambda bad: bad.row)
        taken |= {repeat_key(prompt, data): prompt.id for prompt in train[before:]}
    trained_before = len(by_hash & inherited.trained)
    _require_prompts(data, train, heldout, bad_rows, trained_before)
    require_features(train, data)
    if data.estimates:
        train = with_estimates(train, data.estimates, verifier)
    return PromptSet(
        train=tuple(with_categories(train, categories) if categories else train),
        heldout=tuple(heldout),
        bad_rows=tuple(bad_rows),
        end_tokens=tuple(end_tokens),
        sampled=True,
        tools=data.chat_template_kwargs.get("tools"),
        unused_images=sum(rows.unused_images.rows for rows, _ in held_rows),
        trained_on=count_trained_on(train, heldout, data, inherited.trained),
        trained_before=trained_before,
        categories=tuple(categories),
        heldout_labels={
            ids[prompt]: labels
            for rows, ids in held_rows
            for prompt, labels in rows.labels(data.label_columns or list(categories))
            if prompt in ids and any(labels)
        },
    )


def _require_prompts(
    data: DataSection, train: list[Prompt], heldout: list[Prompt], bad_rows: list[BadRow], trained_before: int
) -> None:
    """Raise DataError if a set has no prompt, or if no prompt has the solution or image that the keys call for."""
    train_sources, own_heldout = prompt_sources(data, "train"), prompt_sources(data, "heldout")
    for what, sources, prompts in (("training", train_sources, train), ("held-out", own_heldout, heldout)):
        filled = {set_of(prompt.id) for prompt in prompts}
        if empty := next((source for source in sources if source.name not in filled), None):
            remedy = "; for a run without evaluations, give no held-out data and set data.heldout_share = 0"
            raise DataError(_none_usable(what, empty, bad_rows) + remedy * (what == "held-out"))
    if not (heldout or trained_before) and data.heldout_share not in (0, DataSection().heldout_share):
        problem = _none_usable(f"held-out (data.heldout_share = {data.heldout_share:g})", train_sources[0], bad_rows)
        raise DataError(f"{problem}; expected more different rows, or 0 for a run without evaluations")
    if data.solution_column and not any(prompt.solution for prompt in train):
        raise DataError(
            f"data.solution_column = {data.solution_column!r} names no column with a text in any of the {len(train)} "
            "training prompts"
        )
    if data.images and not any(image_ids(prompt.tokens) for prompt in (*train, *heldout)):
        named = (
            f"data.image_column = {data.image_column!r}"
            if data.image_column
            else "`image`, `images`, data.image_column"
        )
        reasons = "; ".join([f"expected some in {named} or the parts of messages", *describe_bad_rows(bad_rows)])
        raise DataError(f"data.images = true, and no usable row has an image: {reasons}")


def _read(
    source: PromptSource,
    verifier: VerifierSection,
    split: Split,
    encoder: PromptEncoder,
    store: ImageStore | None,
) -> SourceRows:
    rows = SourceRows(source, verifier, split, encoder, store)
    rows.require_no_errors()
    return rows


def _none_usable(what: str, source: PromptSource, bad_rows: Sequence[BadRow]) -> str:
    data = source.data
    if data.source == "reasoning_gym":
        position = data.reasoning_gym.task
    else:
        position = (data.heldout if what == "held-out" else "") or data.train
    reasons = "; ".join(describe_bad_rows(bad_rows)) or "no row was refused, so there are too few rows"
    return f"{position!r} has no usable {what} row: {reasons}"


def main(arguments: Sequence[str], *, own_process: bool = False) -> int:
    """Prepare the prompts of a run and return the exit status.

    If an error occurs, its message is written to stderr and its exit status is returned.
    """
    try:
        if len(arguments) != 2:
            raise ConfigError(
                f"gvm_stream.tasks.data.prepare takes CONFIG_JSON and OUT, got {len(arguments)} arguments"
            )
        config_path, out = arguments
        config = _read_config(Path(config_path))
        if own_process and not config.environment.id:  # its worker would inherit them, and could not be forked
            _set_library_variables()
        for kind in used_kinds(config.verifier):  # first, since the user's code may need transformers with torch
            with suppress(ConfigError):  # the first row says so
                require_settings(config.verifier, kind)
        data = data_with_tools(config)
        with without_torch():
            tokenizer = load_tokenizer(config.model.source, chat_template=config.data.chat_template)
            end_tokens = end_token_ids(tokenizer, config.model.source)
            require_room(config)
        if config.environment.id:
            prompt_set = prepare_tasks(config, tokenizer, end_tokens=end_tokens)
        else:
            if data.images:
                move_staged_images(Path(out).parent)
            store = ImageStore(Path(out).parent / IMAGES)
            prompt_set = prepare_prompts(
                data,
                tokenizer,
                end_tokens=end_tokens,
                verifier=config.verifier,
                store=store,
                source=config.model.source,
                ancestors=ancestor_prompts(config.model.source),
            )
            comparing = grouped_parts(config, prompt_set.train + prompt_set.heldout)
            if problem := group_problem(config, comparing):
                raise DataError(problem)
            prompt_set = msgspec.structs.replace(prompt_set, comparing=comparing)
        if config.run.target_accuracy and not prompt_set.heldout:
            raise DataError(
                f"run.target_accuracy = {config.run.target_accuracy:g} needs held-out prompts, and there are too few "
                "different tasks to hold some out; expected data.heldout, or another budget"
            )
        require_embeddings(config, prompt_set.train + prompt_set.heldout)
        save_prompt_set(prompt_set, Path(out))
    except GvmStreamError as error:
        sys.stderr.write(f"{error}\n")
        return error.exit_status
    return 0


@contextmanager
def without_torch() -> Iterator[None]:
    """Keep transformers from importing torch inside the `with` block, unless one of them is already imported.

    transformers imports torch wherever it is installed. This takes longer than all the rest of the preparation, and a
    tokenizer does not need it.
    """
    if sys.modules.keys() & {"torch", "transformers"}:  # by a reward function; transformers has then seen torch
        yield
        return
    sys.modules["torch"] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        del sys.modules["torch"]


def _read_config(path: Path) -> Config:
    try:
        return read_written(path)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"configuration {str(path)!r} cannot be read: {error}") from error


def _set_library_variables() -> None:
    for variable in ("DATASETS_VERBOSITY", "TRANSFORMERS_VERBOSITY"):
        os.environ.setdefault(variable, "critical")
    os.environ["USE_TORCH"] = "0"  # tells `datasets` not to use torch


if __name__ == "__main__":
    if parent := os.environ.pop(PARENT, ""):
        end_with_parent(signal.SIGKILL, int(parent))
    sys.exit(run_program(lambda: main(sys.argv[1:], own_process=True)))
