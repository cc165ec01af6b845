"""The program `gvm-stream`. Where only the allocator library is installed, it says what is missing."""

import sys

from gvm_stream.common.processes.program import run_program
from gvm_stream.dependencies.installed import install_advice, missing, unsupported_system
from gvm_stream.dependencies.own_version import own_version
from gvm_stream.errors import INTERRUPTED


def main() -> int:
    if sys.argv[1:] == ["--version"] and (unsupported_system() or missing()):
        print(f"gvm-stream {own_version()}")
        return 0
    if problem := unsupported_system():
        print(f"error: {problem}", file=sys.stderr)
        return 2
    if names := missing():
        print(
            f"gvm-stream: {', '.join(names)} not installed. The allocator library works without, the commands need "
            f"more packages: {install_advice('run')}",
            file=sys.stderr,
        )
        return 2
    try:
        from gvm_stream.commands.cli import main
    except KeyboardInterrupt:
        return INTERRUPTED
    return main()


def program() -> int:
    """Run `main` as the main function of this process."""
    return run_program(main)


if __name__ == "__main__":  # verifier workers import this module again under another name
    sys.exit(program())
