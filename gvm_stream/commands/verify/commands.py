"""`gvm-stream verify check | one | bench`: check whether gold answers can be used, explain a verdict, and measure how
often a verifier is right.

Heavy imports happen inside the commands. Every verdict comes from a pool of processes, so that a response that crashes
or hangs the verifier leads to an error message.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from io import TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING

from gvm_stream.commands.help import describe
from gvm_stream.errors import ConfigError, ModelError, plain

if TYPE_CHECKING:
    from gvm_stream.config import Config
    from gvm_stream.tasks.data.chat_template import PromptEncoder
    from gvm_stream.verify.verdict import Verdict, VerifyItem

NO_MODEL = "none"
NO_RUN = [f"model.path={NO_MODEL}", "data.train=none", "verifier.kind=math"]
"""Overrides for the keys that a configuration must have, used if only the verifier is needed and no file is given."""


def add_commands(parser: argparse.ArgumentParser) -> None:
    verbs = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")

    def add(name: str, command: Callable[[argparse.Namespace, list[str]], int], text: str) -> argparse.ArgumentParser:
        describe(verb := verbs.add_parser(name, help=text, epilog=parser.epilog), text)
        verb.add_argument("--config", type=Path, metavar="FILE", help="configuration of a run, TOML")
        verb.add_argument("--kind", help="verifier (default: that of the configuration, or math)")
        verb.set_defaults(command=command)
        return verb

    verb = add("check", _check, "which rows of a data set cannot be used; status 1 if there are any")
    verb.add_argument(
        "file",
        nargs="?",
        type=Path,
        help="data (.jsonl, .parquet, .csv, .xlsx ...) or the configuration of a run (.toml)",
    )
    verb.add_argument("--prompt-column", metavar="NAME", help="column with the prompt (default: prompt)")
    verb.add_argument("--answer-column", metavar="NAME", help="column with the gold answer (default: answer)")

    verb = add("one", _one, "score one response, and explain the verdict")
    verb.add_argument("--gold", type=_text, help="gold answer (--gold=-x if it begins with a dash)")
    verb.add_argument("--answer", required=True, type=_text, help="response to judge (--answer=-x, likewise)")
    verb.add_argument("--prompt", default="", type=_text, help="prompt, for a reward function that takes it")
    verb.add_argument(
        "--columns", default="{}", type=_object, metavar="JSON", help="columns of the row that a reward function takes"
    )
    verb.add_argument("--truncated", action="store_true", help="the response was truncated at max_tokens")
    verb.add_argument("--json", action="store_true", help="print one JSON object")

    verb = add("bench", _bench, "compare the verifier with the verdicts expected in a case file")
    verb.add_argument(
        "file", type=Path, help="JSON lines: id, gold, output, expected; optional: policy, category, prompt, columns"
    )
    verb.add_argument("--workers", type=int, metavar="N", help="verifier processes (default: 2)")
    verb.add_argument(
        "--timeout-s", type=float, metavar="S", help="time limit of one verdict (default: 5, for code 10)"
    )
    verb.add_argument("--by-category", action="store_true", help="one line for every category")
    verb.add_argument("--json", action="store_true", help="print one JSON object")


def escape_foreign_characters() -> None:
    """Let standard output escape the characters that the locale does not have, where it would fail."""
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def _text(argument: str) -> str:
    try:
        argument.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError(f"{argument!r} is not UTF-8") from None
    return argument


def _object(argument: str) -> str:
    try:
        found = json.loads(argument)
    except ValueError:
        found = None
    if not isinstance(found, dict):
        raise argparse.ArgumentTypeError(f'{argument!r} is not a JSON object, such as {{"level": 3}}')
    return argument


def _config(file: Path | None, overrides: Sequence[str], standard: Sequence[str] = ()) -> Config:
    """Return the configuration in `file`, or without one that of the `standard` values and the overrides."""
    from gvm_stream.config.file import load_config, parse_config
    from gvm_stream.config.overrides import apply_override

    if file is not None:
        config = load_config(file, overrides)
        if config.environment.id:
            raise ConfigError(
                f"{file}: the environment {config.environment.id!r} judges its own rollouts; `gvm-stream eval --config "
                f"{file}` does this for held-out tasks"
            )
        return config
    raw: dict[str, object] = {}
    for override in (*NO_RUN, *standard, *overrides):
        apply_override(raw, override)
    return parse_config(raw, "the command line")


def _kind(kind: str | None) -> dict[str, object]:
    """Return the keys that select the verifier `kind` alone, or no keys if it is None."""
    if kind is None:
        return {}
    return {"verifier.kind": kind, "verifier.weights": {}} | ({} if kind == "python" else {"verifier.functions": {}})


def _given(keys: Mapping[str, object]) -> list[str]:
    """Return overrides for the options that were given, as JSON, whose texts and numbers are valid TOML."""
    return [f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in keys.items() if value is not None]


def _judge(config: Config, items: Sequence[VerifyItem]) -> list[Verdict]:
    from msgspec.structs import replace

    from gvm_stream.common.user_code import require_variables
    from gvm_stream.config.verifier import MODEL_KINDS, used_kinds
    from gvm_stream.verify.blocking import BlockingVerifier
    from gvm_stream.verify.parts.conversation import with_additions

    if MODEL_KINDS.intersection(used_kinds(config.verifier)):
        system, kwargs = config.data.system, config.data.chat_template_kwargs
        items = [replace(item, columns=with_additions(item.columns, system, kwargs)) for item in items]
    require_variables(config.verifier)
    with BlockingVerifier(config.verifier) as verifier:
        return verifier.verify(items)


def _check(options: argparse.Namespace, overrides: list[str]) -> int:
    config = _config(*_data_config(options, overrides))
    from gvm_stream.commands.verify.dataset import check_rows
    from gvm_stream.tasks.data.prompt_store import describe_answered, describe_unused_images
    from gvm_stream.verify.reward.guess_notice import guess_notice

    escape_foreign_characters()
    encoder = _encoder(config)
    checked = check_rows(config, encoder)
    rows, refused = checked.rows, checked.refused
    for bad in refused:
        sys.stdout.write(plain(f"{bad.split} row {bad.row}  {bad.problem}: {bad.detail}") + "\n")
    sys.stdout.writelines(f"{line}\n" for line in describe_answered(checked.answered))
    sys.stdout.writelines(f"{line}\n" for line in describe_unused_images(checked.unused_images))
    if encoder and checked.first:
        sys.stdout.write(f"the first prompt has {encoder.show(checked.first)}\n")
        sys.stdout.write(f"its gold answer is {checked.first.answer[:200]!r}\n")
    if notice := guess_notice(config.verifier):
        sys.stdout.write(f"note: {plain(notice)}\n")
    kinds = Counter(bad.problem for bad in refused)
    counts = "".join(f", {number} {problem}" for problem, number in sorted(kinds.items()))
    sys.stdout.write(f"{rows} rows, {rows - len(refused)} usable{counts}\n")
    return 1 if refused else 0


def _encoder(config: Config) -> PromptEncoder | None:
    """Return the prompt encoder, or None if the model's tokenizer is not on this machine."""
    from gvm_stream.config.rules import refuse
    from gvm_stream.config.rules.data import chat_template
    from gvm_stream.tasks.data.chat_template import PromptEncoder
    from gvm_stream.tasks.data.prepare import load_tokenizer, without_torch
    from gvm_stream.tasks.environments.tools.functions import data_with_tools

    if config.model.path == NO_MODEL:
        return None
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "critical")  # it would mention that there is no torch
    data = data_with_tools(config)  # first, since tools may need torch
    try:
        with without_torch():
            tokenizer = load_tokenizer(config.model.source, download=False)
    except ModelError:
        return None
    refuse(chat_template(config))
    return PromptEncoder(tokenizer, data, source=config.model.source)


def _data_config(options: argparse.Namespace, overrides: list[str]) -> tuple[Path | None, list[str]]:
    """Return the configuration file that describes a data set, if there is one, and the overrides for it."""
    file: Path | None = options.file
    if (file is None) == (options.config is None):
        raise ConfigError("give either a data file, or --config FILE with the configuration of a run")
    keys: dict[str, object] = {
        **_kind(options.kind),
        "data.prompt_column": options.prompt_column,
        "data.answer_column": options.answer_column,
    }
    if file is None or file.suffix == ".toml":
        return file or options.config, [*overrides, *_given(keys)]
    from gvm_stream.tasks.data.sources import FILES

    source = file.suffix[1:].lower()
    if source not in FILES:
        endings = ", ".join(f".{ending}" for ending in FILES)
        raise ConfigError(f"data file {str(file)!r} must end in {endings}; describe others with --config FILE")
    return None, [*_given({"data.source": source, "data.train": str(file)}), *overrides, *_given(keys)]


def _one(options: argparse.Namespace, overrides: list[str]) -> int:
    import msgspec

    from gvm_stream.verify.verdict import VerdictUnscorable, VerifyItem

    overrides = [*overrides, *_given(_kind(options.kind)), "verifier.workers=1"]
    config = _config(options.config, overrides)
    item = VerifyItem(
        answer=options.gold or "",
        response=options.answer,
        truncated=options.truncated,
        question=options.prompt,
        columns=options.columns,
    )
    (verdict,) = _judge(config, [item])
    escape_foreign_characters()
    if options.json:
        sys.stdout.write(msgspec.json.encode(verdict).decode() + "\n")
    elif isinstance(verdict, VerdictUnscorable):
        sys.stdout.write(f"unscorable     {verdict.reason}\n")
        if verdict.raised:
            sys.stdout.write("in a run       a failure, if the reward works for other responses\n")
    else:
        texts = (("extracted", verdict.extracted), ("compared with", verdict.expected), ("rule", verdict.rule))
        sys.stdout.write(f"reward         {verdict.reward:g}\n")
        if verdict.reward != verdict.accepted:
            guess = " (guessed: set verifier.success or verifier.success_threshold)" * verdict.guessed
            sys.stdout.write(f"success        {'yes' if verdict.accepted else 'no'}{guess}\n")
        sys.stdout.writelines(f"{name:<15}{plain(text) or '-'}\n" for name, text in texts)
        if verdict.explanation:
            sys.stdout.write(f"reason         {plain(verdict.explanation)}\n")
    return 0


def _bench(options: argparse.Namespace, overrides: list[str]) -> int:
    import msgspec

    from gvm_stream.commands.verify.case_tables import show
    from gvm_stream.commands.verify.cases import Judged, read_cases, report
    from gvm_stream.config.verifier import used_kinds
    from gvm_stream.verify.verdict import VerifyItem

    limits = {"verifier.workers": options.workers, "verifier.timeout_s": options.timeout_s}
    overrides = [*overrides, *_given(_kind(options.kind) | limits)]
    standard = ["verifier.workers=2", "verifier.timeout_s=5"]
    runs_programs = "code" in used_kinds(_config(options.config, overrides).verifier)
    config = _config(options.config, overrides, standard[:1] if runs_programs else standard)
    cases = read_cases(options.file)
    items = [
        VerifyItem(
            answer=case.gold,
            response=case.output,
            prompt=case.id,
            question=case.prompt,
            columns=json.dumps(case.columns),
        )
        for case in cases
    ]
    verdicts = _judge(config, items)
    escape_foreign_characters()
    judged = [Judged(case, verdict) for case, verdict in zip(cases, verdicts, strict=True)]
    if options.json:
        sys.stdout.write(msgspec.json.encode(report(judged)).decode() + "\n")
    else:
        show(judged, by_category=options.by_category)
    return 0
