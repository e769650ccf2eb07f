"""A worker's decisions about a step: attempts, retries, rewinding after lost updates, and hand-off.

The package does no I/O: a step is a generator that yields effects and is sent their results. The worker node performs
the effects with sockets and threads, the simulator in virtual time.

Read `step` first.
"""
