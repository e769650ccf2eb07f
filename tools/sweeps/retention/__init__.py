"""Plays 300 workloads that fill the room for outcomes, and counts the runs that are still readable.

tests/compat/test_kept_outcomes.py compares those counts with the stored ones of earlier releases.
"""
