"""A client's first search for its system, which tells a system that is down from one that is slow."""

from __future__ import annotations

from dida.client.discovery import FIND, Discovery
from dida.client.effects import Call, Pause
from dida.client.restarts import Deadline
from dida.errors import Unavailable
from dida.functions.origin import sending

RECONNECT_SECONDS = 0.5


def find_system(talk: Discovery, timeout: float = FIND, retry: bool = False) -> Call[None]:
    """Find the nodes, asking each for at most `timeout` seconds. Raises Unavailable.

    Without `retry`, it fails at once if no node accepts a connection. If one does but is slow, it tries again with
    twice the timeout, until the conversation's deadline.
    """
    with sending.get()() as patience:
        deadline = Deadline.of(talk, patience)
        while True:
            try:
                return (yield from talk.find(timeout=timeout))
            except Unavailable:
                retry |= talk.slow_nodes > 0
                left = deadline.left() - RECONNECT_SECONDS
                if not retry or left <= 0:
                    raise
            yield Pause(RECONNECT_SECONDS)
            silent = talk.slow_nodes + len(talk.nodes.unreachable)
            timeout = min(2 * timeout, left / max(1, silent))  # they are asked in turn
