"""Measurements of DIDA beside bare Twisted and comparable systems: see docs/reference/performance.md."""
