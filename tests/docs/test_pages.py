"""What the pages show works: configurations load, commands parse, and links, paths, keys and modules exist.

Every check is a function from a page's text to its faults, so the last test can show that it finds them.
"""

from __future__ import annotations

import functools
import re
import shlex
import tomllib
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from msgspec import inspect as types

from gvm_stream.allocator import Settings
from gvm_stream.commands import cli
from gvm_stream.commands.arguments import example_file
from gvm_stream.config import Config
from gvm_stream.config.file import load_config, parse_config
from gvm_stream.config.overrides import apply_override
from gvm_stream.errors import ConfigError
from tests.support import ROOT

MANUAL = sorted((ROOT / "docs").glob("*.md"))
PAGES = [ROOT / name for name in ("README.md", "CONTRIBUTING.md", "benchmarks/README.md", "ops/README.md")] + MANUAL
PACKAGE = ROOT / "gvm_stream"
FENCED = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
CONFIG = types.type_info(Config)
parser = functools.cache(cli._parser)


def spans(text: str) -> list[str]:
    return [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", FENCED.sub("", text))]


def shell_lines(text: str) -> list[str]:
    """The lines of plain and of indented code blocks. Of a block with a prompt, the lines without one are output."""
    lines = re.findall(r"^    (\S.*)", FENCED.sub("", text), re.MULTILINE)
    for language, block in FENCED.findall(text):
        if language in ("", "sh", "bash", "console"):
            joined = block.replace("\\\n", " ")
            lines += re.findall(r"^\$ (.*)", joined, re.MULTILINE) or joined.splitlines()
    return lines


def is_key(key: str) -> bool:
    kind = CONFIG
    for name in key.split("."):
        if isinstance(kind, types.DictType):
            kind = kind.value_type
        elif isinstance(kind, types.StructType):
            kind = next((field.type for field in kind.fields if field.name == name), None)
        elif not isinstance(kind, types.AnyType):
            return False
        kind = kind.type if isinstance(kind, types.Metadata) else kind
    return kind is not None


def configurations(text: str, page: Path) -> Iterator[str]:
    for block in (block for language, block in FENCED.findall(text) if language == "toml"):
        try:
            raw = tomllib.loads(block)
            raw.setdefault("model", {"path": "model"})
            if "environment" in raw:
                raw["environment"].setdefault("id", "environment")
            elif "train_sets" not in raw.setdefault("data", {}):
                raw["data"].setdefault("train", "train.jsonl")
            parse_config(raw, page.name)
        except (ConfigError, tomllib.TOMLDecodeError) as error:
            yield f"{error}\n{block}"


def check_command(words: list[str], *, whole: bool) -> None:
    """Raise ConfigError for a wrong command. Within a sentence, a command may leave out what it requires."""
    rest, overrides = cli.split_overrides(words)
    try:
        options, unknown = parser().parse_known_args(rest)
    except ConfigError as error:
        if whole or not re.search("arguments are required|expected one argument", str(error)):
            raise
        options, unknown = None, []
    if unknown:
        raise ConfigError(f"unknown arguments {unknown}")
    for override in overrides:
        apply_override({}, override)
        key = override.removeprefix("--").partition("=")[0]
        if not (key.split(".")[1] in Settings.__struct_fields__ if rest[0] == "simulate" else is_key(key)):
            raise ConfigError(f"there is no key {key}")
    example = getattr(options, "example", None)
    file = example_file(example) if example else getattr(options, "file", None) or getattr(options, "config", None)
    if file and (example or str(file).startswith("examples/")):
        load_config(ROOT / file, overrides)


def commands(text: str, page: Path) -> Iterator[str]:
    for whole, lines in ((True, shell_lines(text)), (False, spans(text))):
        for line in lines:
            if found := re.match(r"(?:\w+=\S* )*(?:\S*/)?gvm-stream (.*)", line):
                words = shlex.split(found[1], comments=True)
                end = next((i for i, word in enumerate(words) if word in ("|", ">", "&", "&&")), None)
                try:
                    check_command(words[:end], whole=whole)
                except ConfigError as error:
                    yield f"{line}: {error}"


def keys(text: str, page: Path) -> Iterator[str]:
    sections = "|".join(field.name for field in CONFIG.fields)
    if page.name == "extending.md":  # this part has verl's keys
        text = re.sub(r"^## Inside verl$.*?^(?=## )", "", text, flags=re.DOTALL | re.MULTILINE)
    if page.name == "trl.md":  # and so has the second column of this table
        text = re.sub(r"^(\|[^|\n]*\|)[^|\n]*(\|[^|\n]*\|)$", r"\1\2", text, flags=re.MULTILINE)
    for span in spans(text):
        found = re.fullmatch(rf"(?:--)?((?:{sections})(?:\.\w+)+)(?: ?=.*)?", span)
        if found and not found[1].endswith((".py", ".secret")) and not is_key(found[1]):
            yield span


def programs(text: str, page: Path) -> Iterator[str]:
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for line in shell_lines(text) + spans(text):
        yield from (line for target in re.findall(r"^make ([\w-]+)", line) if target not in targets)
        yield from (line for extra in re.findall(r"'\.\[([\w-]+)\]'", line) if extra not in extras)
        for module in re.findall(r" -m ((?:gvm_stream|benchmarks)[\w.]*)", line):
            spec = find_spec(module)
            if spec and spec.submodule_search_locations is not None:
                spec = find_spec(f"{module}.__main__")
            if not spec:
                yield line
    yield from re.findall(r"pip install ['\"]?gvm-stream.*", text)  # the package is on no index


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", FENCED.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(text: str, page: Path) -> Iterator[str]:
    for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", re.sub(r"`[^`]*`", "", FENCED.sub("", text))):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            yield link


def paths(text: str, page: Path) -> Iterator[str]:
    """Paths that begin with a folder of the repository or of the package. Those of a run directory are not checked."""
    folders = {"benchmarks", "docs", "examples", "gvm_stream", "ops", "tests"}
    in_package = {path.name for path in PACKAGE.iterdir()}
    for line in shell_lines(text) + spans(text):
        for path in re.findall(r"(?<![\w./:-])(\w+/[\w./*-]*)", line):
            top = path.partition("/")[0]
            base = ROOT if top in folders else PACKAGE if top in in_package and path.endswith((".py", "/")) else None
            if base and not any(base.glob(path.rstrip("/"))):
                yield path


@pytest.mark.parametrize("check", [configurations, commands, keys, programs, links, paths])
def test_no_page_has_a_fault(check) -> None:
    assert [f"{page.name}: {fault}" for page in PAGES for fault in check(page.read_text(), page)] == []


def test_the_navigation_of_the_site_has_every_page() -> None:
    listed = re.findall(r"- (\w+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert sorted(listed) == [page.name for page in MANUAL]


def mentions(text: str, page: Path) -> Iterator[str]:
    """Pages that a message, a comment or an alert names by their path in the repository."""
    for mention in re.findall(r"(?<![\w/])(?:\.\./)*((?:docs|benchmarks|ops)/\w+\.md(?:#[\w-]+)?)", text):
        yield from links(f"]({mention})", ROOT / "README.md")


@pytest.mark.parametrize("folder", ["gvm_stream", "ops", "examples", "benchmarks"])
def test_links_in_source_alerts_and_dashboards_lead_to_a_page_and_anchor(folder: str) -> None:
    files = [path for path in (ROOT / folder).rglob("*") if path.is_file() and path.suffix != ".pyc"]
    assert files
    assert [f"{path}: {fault}" for path in files for fault in mentions(path.read_text(errors="replace"), path)] == []


@pytest.mark.parametrize(
    ("check", "text"),
    [
        (configurations, "```toml\n[learner]\nrate = 1\n```"),
        (configurations, "```toml\n[allocation]\nrollouts_per_prompt = 0\n```"),
        (configurations, "```toml\n[learner\n```"),
        (commands, "`gvm-stream train`"),
        (commands, "`gvm-stream status --jsn`"),
        (commands, "`gvm-stream run --example nothing`"),
        (commands, "```\ngvm-stream export\n```"),
        (commands, "    gvm-stream run RUN.toml --run.stepz=5"),
        (commands, "```\n$ gvm-stream run examples/arithmetic.toml \\\n  --learner.advantage=gpro\n```"),
        (commands, "`gvm-stream simulate --allocation.nothing=1`"),
        (keys, "`learner.rate = 3`"),
        (programs, "`make nothing`"),
        (programs, "`python -m benchmarks.nothing`"),
        (programs, "`pip install -e '.[nothing]'`"),
        (programs, "`pip install 'gvm-stream[run]'`"),
        (links, "[a](nothing.md)"),
        (links, "[`a`](training.md#nothing)"),
        (mentions, "see docs/nothing.md."),
        (mentions, "runbook_url: docs/operating.md#gvmnothing"),
        (paths, "`learner/gradient.py`"),
        (paths, "`python ops/nothing.py`"),
    ],
)
def test_a_fault_is_found(check, text: str) -> None:
    assert len(list(check(text, ROOT / "docs" / "training.md"))) == 1
