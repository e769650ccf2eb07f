"""The API and the replay of flows. A flow is a coroutine that turns events into commands, and has no other effect.

`dida.scheduler.ledger.replay.commands` handles the commands.

Read `api` first.
"""
