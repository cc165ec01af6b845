"""Reading of files up to a size, their encoding, and writing of files that are either complete or not there at all."""

from __future__ import annotations

import glob
import io
import json
import os
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from typing import IO, Any

from gvm_stream.common.kept_models import INPUTS as INPUTS
from gvm_stream.common.kept_models import kept_model
from gvm_stream.errors import ConfigError, StreamError

BLOCK_BYTES, FIRST_LINE_BYTES = 1 << 20, 1 << 10
SAMPLE_BYTES = 1 << 18
"""Size of the text beyond ASCII from which chardet takes its evidence."""
CANDIDATES = (
    *("utf-8", "cp1252", "cp1250", "cp1254", "cp1257", "cp874", "cp932", "cp949", "gb18030", "big5"),  # Windows
    *("mac-roman", "cp850", "cp855", "cp869"),  # Mac and DOS
)
"""Encodings among which chardet chooses. With all that it knows, it takes the signs for times and division, or an
Italian accent, for a word in Windows Cyrillic, Mac Greek or Hebrew."""
CLOSE = 0.8
"""Share of the confidence in Windows-1250 from which Windows-1252 is taken in its place. English with a pound sign or
an accent gets about 0.9, and Polish, Czech or Hungarian about 0.3."""


def matches_files(pattern: str) -> bool:
    return any(map(os.path.isfile, glob.iglob(pattern, recursive=True)))


def absolute_if_found(name: str, *folders: Path) -> str:
    """Return a path or a pattern of files as an absolute one, from the first of these folders in which it is found, or
    else from the working directory. Any other name, such as one on the hub, stays as it is."""
    for folder in (*folders, Path()):
        if name and os.path.exists(folder / name):
            return str((folder / name).absolute())
        if matches_files(pattern := os.path.join(glob.escape(str(folder.absolute())), name)):
            return pattern
    return name


def read_limited(path: Path, max_bytes: int, what: str) -> bytes:
    """Return the content of `path`, which may be a pipe or a device. Raise ConfigError if it cannot be read or has more
    than `max_bytes`. The message begins with `what`, such as "configuration file", and the path."""
    try:
        with path.open("rb") as file:
            if os.fstat(file.fileno()).st_size <= max_bytes and len(content := file.read(max_bytes + 1)) <= max_bytes:
                return content
    except FileNotFoundError:
        raise ConfigError(f"{what} {path} does not exist") from None
    except IsADirectoryError:
        raise ConfigError(f"{what} {path} is a folder, expected a file") from None
    except OSError as error:
        raise ConfigError(f"{what} {path} cannot be read: {error.strerror}") from error
    raise ConfigError(f"{what} {path} is larger than {max_bytes / 2**20:g} MiB, the most that is read")


def decode_text(content: bytes, where: str) -> str:
    """Return the text of the file `where`, without a byte order mark. Raise ConfigError unless it has one of the
    encodings of `text_encoding`."""
    try:
        return content.decode(text_encoding(io.BytesIO(content)))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{where} {undecodable(error, f' in line {line}')}") from None


def text_encoding(file: IO[bytes]) -> str:
    """Return the encoding in which to read a file: UTF-16 or UTF-32 if it begins so, Windows-1252 if chardet takes it
    for that, and otherwise UTF-8, in which a file of another encoding fails to decode.

    chardet gets the first line and the lines beyond ASCII, wherever they are. Given the file itself, it would judge by
    the first 16 KiB, which in a table of sums may have one accent or none.
    """
    sample = file.readline(FIRST_LINE_BYTES)
    if (marked := json.detect_encoding(sample)) != "utf-8":
        return marked
    while len(sample) < SAMPLE_BYTES and (block := file.read(BLOCK_BYTES)):
        if not block.isascii():
            sample += b"".join(line for line in block.splitlines(keepends=True) if not line.isascii())
    if sample.isascii():
        return "utf-8"
    return "cp1252" if _is_western(sample) else "utf-8"


def _is_western(sample: bytes) -> bool:
    """Return whether this text is in Windows-1252."""
    import chardet
    from ftfy.badness import is_bad

    found = chardet.detect_all(
        sample, ignore_threshold=True, max_bytes=len(sample), include_encodings=CANDIDATES, compat_names=False
    )
    names = [one["encoding"] for one in found]
    is_close = names[:2] == ["cp1250", "cp1252"] and found[1]["confidence"] >= CLOSE * found[0]["confidence"]
    # To chardet, a file that is partly UTF-8 looks like Windows-1252. ftfy knows the garbled text that this gives.
    return (names[0] == "cp1252" or is_close) and not is_bad(sample.decode("cp1252", "replace"))


def undecodable(error: UnicodeDecodeError, place: str = "") -> str:
    """Return the end of a sentence about a file that fails to decode."""
    byte = f"0x{error.object[error.start]:02x}"
    return f"is not encoded as UTF-8{place} (it has the byte {byte}), and is not clearly Windows-1252; save it as UTF-8"


def write_atomically(path: Path, content: bytes) -> None:
    """Write `content` under a temporary name beside `path`, flush it to disk, and rename it. If this fails (disk full,
    no permission), remove the temporary file and raise StreamError with the reason."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with temporary.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError as error:
        with suppress(OSError):  # there may be no such file, or no permission to remove it
            temporary.unlink()
        raise StreamError(f"{path} cannot be written: {error.strerror}") from error


def checkpoint_folders(root: Path) -> list[tuple[int, Path]]:
    """Return the steps and folders of all checkpoints in `root`, oldest first, including damaged ones."""
    if not root.is_dir():
        return []
    names = ((path.name.removeprefix("step-"), path) for path in root.glob("step-*"))
    return sorted((int(step), path) for step, path in names if step.isdecimal())


def require_access(folder: Path, *, write: bool = False) -> None:
    """Raise ConfigError for the first file of a folder that may not be read, or written. Libraries would report it as
    missing or damaged. A folder that does not exist passes."""
    for parent, folders, files in os.walk(folder) if os.access(folder, os.R_OK) else [(str(folder), [], [])]:
        folders[:] = [name for name in folders if not name.startswith(".")]
        for path in (parent, *(os.path.join(parent, name) for name in (*folders, *files))):
            mode = os.R_OK | (os.W_OK if write else 0) | (os.X_OK if os.path.isdir(path) else 0)
            if os.path.exists(path) and not os.access(path, mode):
                raise ConfigError(f"{path} cannot be {'changed' if write else 'read'}: permission denied")


def numbered_folders(wanted: Path) -> list[Path]:
    """Return `wanted` and the folders that were made because it was taken, oldest first."""
    beside = os.listdir(wanted.parent) if os.path.isdir(wanted.parent) and os.access(wanted.parent, os.R_OK) else []
    numbers = [name.removeprefix(f"{wanted.name}-") for name in beside if name.startswith(f"{wanted.name}-")]
    return [wanted, *(wanted.with_name(f"{wanted.name}-{n}") for n in sorted(filter(str.isdecimal, numbers), key=int))]


def unused_name(wanted: Path) -> Path:
    """Return `wanted`, or the first of wanted-2, wanted-3, ... that does not exist."""
    numbered = (wanted.with_name(f"{wanted.name}-{number}") for number in count(2))
    return next(path for path in chain([wanted], numbered) if not os.path.lexists(path))


def with_own_inputs(value: Any, run: Path) -> Any:  # noqa: ANN401
    """Return stored settings with the files that `train` has written as those in `run`, and with its copies of
    models. It may have been moved, and another run may have taken its place."""
    if isinstance(value, dict):
        return {with_own_inputs(name, run): with_own_inputs(member, run) for name, member in value.items()}
    if isinstance(value, list):
        return [with_own_inputs(member, run) for member in value]
    if isinstance(value, str) and value.startswith("/") and Path(value).parent.name == INPUTS:
        own, old, name = run.resolve() / INPUTS, Path(value).parent, Path(value).name
        if all(os.path.exists(own / one) for one in ("run.toml", name.partition(":")[0])) and old.resolve() != own:
            return str(own / name)
    if isinstance(value, str) and value.startswith("/") and Path(value) != run.absolute():
        return kept_model(run, value)
    return value
