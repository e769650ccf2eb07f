"""Tracks a step from its launch to its end: its attempts, and its waits for a retry or a record.

Read `attempts` first.
"""
