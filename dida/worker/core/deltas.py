"""Short requests for long chains, so that a hop costs the same however long the chain is.

A worker remembers the chain that it handed on. When the run comes back to it in the same execution, the sender leaves
out all but the steps since then. A worker that has forgotten the chain refuses that as a
bad request, and is sent the whole one.
"""

from __future__ import annotations

from msgspec.structs import replace

from dida.errors import BadRequest
from dida.protocols.wire.chains import Execute

LONG_CHAIN = 8
"""The number of steps up to which a chain is always sent whole."""
MAX_CACHED_BYTES = 2**23
"""The limit on the total encoded size of the chains that a worker caches."""


class Deltas:
    """A worker's cache of the long chains that it has handed on, so that later requests can omit known steps."""

    def __init__(self, long: int = LONG_CHAIN) -> None:
        self._long = long
        self._sent: dict[str, Execute] = {}
        self._bytes = 0

    def shorten(self, request: Execute, me: str) -> Execute:
        """Cache a request that is being handed on, and return it without the steps that its recipient already knows.

        A short chain is neither cached nor shortened. Nor is a request that must consult the run's journal (`ask`).
        """
        if request.size <= self._long or request.ask:  # a journal may still rewrite the earlier steps
            return request
        self._take(request.meta.run)
        self._sent[request.meta.run] = replace(request, input="", known=(), kept=())
        self._bytes += request.chain_bytes
        while self._bytes > MAX_CACHED_BYTES:
            self._take(next(iter(self._sent)))
        chain, worker = request.chain, request.assignment.worker
        for base in range(request.next if worker != me else 0, 0, -1):
            if chain[base - 1].worker == worker:
                return replace(request, base=base, chain=chain[base : request.next + 1])
        return request

    def expand(self, short: Execute) -> Execute:
        """Rebuild a shortened request from the cached chain. Raises BadRequest if no matching chain is cached."""
        old = self._take(short.meta.run)
        if old is None or (old.life, old.epoch, old.next, old.size) != (
            short.life,
            short.epoch,
            short.base,
            short.size,
        ):
            raise BadRequest("the rest of the chain is not known here: send all of it")
        return replace(short, base=0, chain=old.chain[: short.base] + short.chain + old.chain[short.next + 1 :])

    def _take(self, run: str) -> Execute | None:
        request = self._sent.pop(run, None)
        if request is not None:
            self._bytes -= request.chain_bytes
        return request
