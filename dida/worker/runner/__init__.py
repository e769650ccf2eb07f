"""The part of DIDA that runs in the same process as users' code: it finds operators and executes their attempts.

Read `attempt` first.
"""
