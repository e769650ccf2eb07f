"""Starts and talks to real node processes, for the tests, the benchmarks and the fault scenarios."""
