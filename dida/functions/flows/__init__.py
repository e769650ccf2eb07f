"""Flows as their authors and workers see them: a coroutine that turns events into commands, and does nothing else.

What becomes of the commands is decided in `dida.scheduler.ledger.replay.commands`.

Read `api` first.
"""
