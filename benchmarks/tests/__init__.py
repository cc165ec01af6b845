"""Tests of the benchmarks. They are here because tests/ does not import benchmarks/."""
