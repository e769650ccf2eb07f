"""Hosts: the ways in which a worker executes an attempt, such as in a thread, in a child process or on an engine.

A host decides where the attempt runs and how its messages travel, and it enforces the timeout. Read `connection` first.
"""
