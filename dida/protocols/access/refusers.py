"""Tracks the nodes that answer this node with `forbidden`, since the work that needs them is stuck."""

from __future__ import annotations

MAX_SHOWN = 5


class Refusers:
    """The nodes that refuse this one, by address.

    Permissions are fixed for a connection. So a refusal stands until a later one is served, or none can be made.
    """

    def __init__(self, id: str) -> None:
        self._id = id
        self._reasons: dict[str, str] = {}

    def add(self, address: str, reason: str) -> None:
        """Note that the node at HOST:PORT has answered `forbidden`."""
        self._reasons[address] = reason

    def discard(self, address: str) -> None:
        """Forget the refusal of the node at HOST:PORT, if there is one."""
        self._reasons.pop(address, None)

    def problems(self) -> list[str]:
        """Return the lines for this node's status."""
        return [f"{address} refuses {self._id}: {why}" for address, why in self._reasons.items()][:MAX_SHOWN]
