"""Measurements of DIDA beside bare Twisted and comparable systems: see docs/contributors/benchmarks.md."""
