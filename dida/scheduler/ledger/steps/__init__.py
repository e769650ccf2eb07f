"""A step between its launch and its end: its attempts, and its waits for a retry or a record.

Read `attempts` first.
"""
