"""Checks that due work gets its turn, with a real scheduler and simulated workers in virtual time.

`workloads` draws the tasks and limits of a seed, `world` executes them, and `checker` has the rules.
`python -m tools.sweeps.fairness FIRST-LAST` prints what these seeds find.
"""
