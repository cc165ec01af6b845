"""Loads the user's reward functions and calls them, in this project's convention or in that of TRL or verl."""

from __future__ import annotations

import asyncio
import functools
import inspect
import json
import math
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeVar, cast

from gvm_stream.common.user_code import NotImportable, forget_imports, import_path, with_secrets
from gvm_stream.config.verifier import FUNCTION, MODEL_KINDS, VerifierSection, functions_of, used_kinds
from gvm_stream.errors import ConfigError
from gvm_stream.verify.reward.columns import decode_columns, encode_columns
from gvm_stream.verify.reward.logged import Logged
from gvm_stream.verify.reward.signature import (
    AS_TRL,
    BY_POSITION,
    TRL_OBJECTS,
    VERL_GOLD,
    Binding,
    Given,
    Source,
    bind,
    takes_lists,
)
from gvm_stream.verify.verdict import VerifyItem

T = TypeVar("T")

MESSAGES = "prompts"
"""Key in `VerifyItem.columns` of the prompt, if it is a conversation and a function takes it as one."""
GOLD = "\0answer"
"""Key in `VerifyItem.columns` of the gold answer as the data have it, if `VerifyItem.answer` is not that."""


@functools.cache
def load_function(path: str) -> Callable[..., object]:
    """Import and return a function. Raise ConfigError if there is none, or if it is a generator."""
    try:
        function = import_path(path)
    except NotImportable as error:
        raise ConfigError(f"verifier.function = {path!r} cannot be imported: {error}") from error
    if not callable(function):
        raise ConfigError(f"verifier.function = {path!r} is of type {type(function).__name__}, expected a function")
    for code in (function, function.__call__):
        if inspect.isasyncgenfunction(code) or inspect.isgeneratorfunction(code):
            raise ConfigError(
                f"verifier.function = {path!r} is a generator; expected a function that returns a finite number"
            )
    return function


def load_functions(settings: VerifierSection) -> None:
    """Import all functions. Raise ConfigError like `load_function`, and for an option that none of them takes."""
    with_secrets(settings.function_kwargs, "verifier.function_kwargs")
    taken = {name for path in _paths(settings) for name in _options_taken(path, tuple(settings.function_kwargs))}
    for name in settings.function_kwargs.keys() - taken:
        raise ConfigError(
            f"verifier.function_kwargs has {name!r}, expected a parameter of {' or '.join(_paths(settings))}"
        )


def forget_functions() -> None:
    """Have later calls load the functions again, because the user may have corrected them."""
    forget_imports()
    for cached in (load_function, _signature, _binding):
        cached.cache_clear()


def undecorated(function: Callable[..., object]) -> Callable[..., object]:
    """Return the function inside a decorator that hides it behind `*args, **kwargs`, or else `function`."""
    with suppress(ValueError, TypeError):  # no signature, or an enclosed variable without a value
        kinds = [parameter.kind for parameter in inspect.signature(function).parameters.values()]
        if inspect.Parameter.VAR_KEYWORD in kinds and {*kinds} <= {
            inspect.Parameter.VAR_KEYWORD,
            inspect.Parameter.VAR_POSITIONAL,
        }:
            cells = getattr(function, "__closure__", None) or ()
            held = [cell.cell_contents for cell in cells] or getattr(function, "__dict__", {}).values()
            inner = [one for one in held if inspect.isfunction(one) and one is not function]
            if len(inner) == 1:
                return undecorated(inner[0])
    return function


def needs_gold(settings: VerifierSection, kind: str, row: Mapping[str, object] | None = None) -> bool:
    """Return whether the verifier `kind` (empty: the configured ones) needs a gold answer. Functions may find it in a
    column, so they are known to need one only given the row."""
    kinds = {kind} if kind else set(used_kinds(settings))
    if kinds - {"python", "format", "http", "agent", *MODEL_KINDS}:
        return True
    if row is None:
        return False
    if "http" in kinds and "answer" in row:
        return True
    for path in _paths(settings) if "python" in kinds else ():
        binding = _binding(path, tuple(_flat(row)), tuple(settings.function_kwargs))
        signature = _signature(path)
        parameters = signature.parameters if signature else {}
        required = [name for name, p in parameters.items() if p.default is p.empty]
        asked = [of for name, of in binding.kwargs.items() if name in required or "answer" in row]
        if Given.ANSWER in (*binding.args, *asked):
            return True
    return False


def row_context(
    settings: VerifierSection,
    row: Mapping[str, object],
    prompt: object,
    gold: object = None,
    convert: Callable[[object], object] = lambda value: value,
) -> str:
    """Return `VerifyItem.columns` for a row whose prompt is a text or a list of messages, and whose gold answer is
    `gold`. The columns that are taken go through `convert`. Raise ConfigError if a function cannot be called with what
    there is."""
    row, options = _flat(row), tuple(settings.function_kwargs)
    sources = {source for path in _paths(settings) for source in _binding(path, tuple(row), options).sources}
    columns = {column: convert(value) for column, value in row.items() if column in sources}
    if not isinstance(prompt, str) and sources & {Given.CONVERSATION, Given.COMPLETION}:
        columns[MESSAGES] = prompt
    if Given.ANSWER in sources and not _arrives_as_text(gold):
        columns[GOLD] = gold
    return encode_columns(columns) if columns or sources - {Given.RESPONSE, Given.ANSWER} else ""


def with_prompt(columns: str, prompt: object) -> str:
    """Return `VerifyItem.columns` for a judge or a reward model. They are never empty, so the prompt is sent along."""
    return encode_columns(json.loads(columns or "{}") | ({} if isinstance(prompt, str) else {MESSAGES: prompt}))


def _arrives_as_text(gold: object) -> bool:
    """A list of texts is several right answers, which a function gets one by one."""
    if isinstance(gold, list):
        return bool(gold) and all(isinstance(one, str) for one in gold)
    return gold is None or (isinstance(gold, str) and gold == gold.strip())


class FunctionForms(NamedTuple):
    asynchronous: tuple[str, ...] = ()
    take_lists: tuple[str, ...] = ()


def function_forms(settings: VerifierSection) -> FunctionForms:
    """Return which functions are `async`, and which take lists. Raise ConfigError like `load_function`."""
    paths = {FUNCTION + name: path for name, (path, _) in functions_of(settings).items()}
    return FunctionForms(
        tuple(part for part, path in paths.items() if _is_async(load_function(path))),
        tuple(part for part, path in paths.items() if (found := _signature(path)) and takes_lists(found.parameters)),
    )


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def without_loop(coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of `results`, or of a coroutine that awaits nothing else. No event loop runs meanwhile, since
    a function that is not `async` may start its own."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return cast("T", done.value)
    raise RuntimeError("an async reward function cannot be called from a running event loop without await")


async def results(
    path: str,
    items: Sequence[VerifyItem],
    options: Mapping[str, object],
    logged: dict[object, object],
    remarks: list[list[str]] | None = None,
) -> list[object]:
    """Return what a function returns for responses to one prompt. One that takes lists gets all in one call. Its
    metrics are put into `logged`, and the columns that it logs for each response into `remarks`."""
    row = _row(item := items[0])
    binding = _binding(path, tuple(row), tuple(options))
    if Given.PROMPT in binding.sources and not item.question:
        binding = binding._replace(kwargs={name: of for name, of in binding.kwargs.items() if of is not Given.PROMPT})
    taken = {name: options[name] for name in _options_taken(path, tuple(options))}
    function = functools.partial(load_function(path), **taken)

    async def invoke(*, as_messages: bool, row: Mapping[str, object] = row) -> list[object]:
        log = Logged()
        # A function may change what it gets, and an agent may give each rollout columns of its own.
        rows = [row, *(_copied(row) if one.columns == item.columns else {**row, **_row(one)} for one in items[1:])]
        batch = [_values(*pair, log, as_messages=as_messages) for pair in zip(items, rows, strict=True)]
        if not binding.batched:
            return [(await _invoke(function, binding, [values]))[0] for values in batch]
        rewards = await _invoke(function, binding, batch)
        logged.update(log.means().items())
        if remarks is not None:
            remarks[:] = [log.remarks(index, len(items)) for index in range(len(items))]
        return [None if AS_TRL in row and _is_nan(one) else one for one in rewards]

    try:
        return await invoke(as_messages=MESSAGES in row)
    except KeyError as error:
        if error.args != ("answer",) or AS_TRL not in row or "answer" in binding.kwargs or not item.answer:
            raise
        binding = binding._replace(kwargs={**binding.kwargs, "answer": Given.ANSWER})  # it reads kwargs["answer"]
        return await invoke(as_messages=MESSAGES in row)
    except (TypeError, AttributeError) as error:
        if GOLD in row and Given.ANSWER in binding.sources:
            with suppress(TypeError, AttributeError):  # it may have been written for the gold answer as a text
                return await invoke(as_messages=MESSAGES in row, row={**row, GOLD: item.answer})
        # Here a text, too, goes through the chat template, so the data do not say which form the function expects.
        if not {Given.CONVERSATION, Given.COMPLETION}.intersection(binding.sources):
            raise
        try:
            return await invoke(as_messages=MESSAGES not in row)
        except (TypeError, AttributeError) as other:
            raise TypeError(f"{error}; with {'texts' if MESSAGES in row else 'conversations'}: {other}") from other


def _copied(value: Any) -> Any:  # noqa: ANN401
    """Return a copy of the lists and dicts in a value. Images are shared."""
    if isinstance(value, dict):
        return {name: _copied(member) for name, member in value.items()}
    return [*map(_copied, value)] if isinstance(value, list) else value


def _is_nan(value: Any) -> bool:  # noqa: ANN401
    with suppress(TypeError, ValueError, OverflowError):
        return math.isnan(value)
    return False


def _row(item: VerifyItem) -> Mapping[str, object]:
    return _flat(decode_columns(item.columns))


def trainer_state(step: int, max_steps: int, epoch: float) -> SimpleNamespace:
    return SimpleNamespace(
        global_step=step, max_steps=max_steps, epoch=epoch, is_world_process_zero=True, is_local_process_zero=True
    )


def _values(item: VerifyItem, row: Mapping[str, object], logged: Logged, *, as_messages: bool) -> dict[Source, object]:
    messages = row.get(MESSAGES) or [{"role": "user", "content": item.question}]
    completion = json.loads(item.messages) if item.messages else [{"role": "assistant", "content": item.response}]
    values: dict[Source, object] = {
        Given.RESPONSE: item.response,
        Given.ANSWER: row.get(GOLD, item.answer),
        Given.PROMPT: item.question,
        Given.COMPLETION: completion if as_messages else item.response,
        Given.CONVERSATION: messages if as_messages else item.question,
        Given.TOKEN_IDS: list(item.token_ids),
        Given.TRAINER_STATE: trainer_state(item.step, item.max_steps, item.epoch),
        Given.LOG_METRIC: logged.log_metric,
        Given.LOG_EXTRA: logged.log_extra,
        Given.NO_DATA_SOURCE: "",
        Given.NO_EXTRA_INFO: {},
    }
    values.update(row.items())
    return values


async def _invoke(
    function: Callable[..., object], binding: Binding, batch: Sequence[Mapping[Source, object]]
) -> list[object]:
    def argument(source: Source) -> object:
        is_list = binding.batched and source not in TRL_OBJECTS.values()
        return [values[source] for values in batch] if is_list else batch[0][source]

    result: Any = function(*map(argument, binding.args), **{name: argument(of) for name, of in binding.kwargs.items()})
    if inspect.isawaitable(result):
        result = await result if _in_event_loop() else _event_loop().run_until_complete(result)
    if not binding.batched:
        return [result]
    if isinstance(result, str | Mapping) or not hasattr(result, "__len__"):
        raise ValueError(
            f"it takes lists and returned a {type(result).__name__}, expected one reward for each completion"
        )
    if len(result) != len(batch):
        raise ValueError(f"it returned {len(result)} rewards, expected one reward for each completion: {len(batch)}")
    return list(result)


def _in_event_loop() -> bool:
    with suppress(RuntimeError):
        return asyncio.get_running_loop().is_running()
    return False


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """One loop for all calls, because clients and locks that a function keeps belong to the loop of their first use."""
    return asyncio.new_event_loop()


def _paths(settings: VerifierSection) -> list[str]:
    return [path for path, _ in functions_of(settings).values()]


def _flat(row: Mapping[str, object]) -> Mapping[str, object]:
    """Return the row with verl's gold answer as a column."""
    column, member = VERL_GOLD.split(".")
    nested = row.get(column)
    return {**row, VERL_GOLD: nested[member]} if isinstance(nested, Mapping) and member in nested else row


@functools.cache
def _signature(path: str) -> inspect.Signature | None:
    return signature_of(load_function(path))


def signature_of(function: Callable[..., object]) -> inspect.Signature | None:
    """Return the signature of a reward function, behind its decorators. A module of torch has that of `forward`."""
    if getattr(type(function).__call__, "__module__", "").startswith("torch."):
        function = getattr(function, "forward", function)
    try:
        return inspect.signature(undecorated(function))
    except ValueError:  # some functions written in C have none
        return None


def _options_taken(path: str, options: Collection[str]) -> list[str]:
    signature = _signature(path)
    parameters = signature.parameters.values() if signature else ()
    return [name for name in options if any(p.name == name or p.kind is p.VAR_KEYWORD for p in parameters)]


@functools.lru_cache(maxsize=1024)
def _binding(path: str, columns: tuple[str, ...], options: tuple[str, ...]) -> Binding:
    signature = _signature(path)
    if signature is None:
        return BY_POSITION
    left = [p for p in signature.parameters.values() if p.name not in options]
    try:
        binding = bind(signature.replace(parameters=left), columns)
    except LookupError as error:
        raise ConfigError(f"verifier.function = {path!r} has {error}") from None
    return binding._replace(kwargs={name: of for name, of in binding.kwargs.items() if name not in options})
