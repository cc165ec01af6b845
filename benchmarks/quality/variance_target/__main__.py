"""The command of `adaptive.py`."""

from benchmarks.quality.variance_target.adaptive import main

if __name__ == "__main__":
    main()
