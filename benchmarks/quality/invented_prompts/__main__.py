"""The command of `command.py`."""

from benchmarks.quality.invented_prompts.command import main

if __name__ == "__main__":
    main()
