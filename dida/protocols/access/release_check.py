"""Asks a node that registers or joins for its release, and holds its requests back until the answer has come.

A check belongs to one connection. A node that is upgraded makes a new connection, so no verdict has to expire.
"""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from dida.base.addresses import Address
from dida.errors import DidaError
from dida.protocols.node_commands import Answer, LateReply
from dida.protocols.partitions.reachability import Witness
from dida.protocols.wire.messages import Reply, Status
from dida.protocols.wire.releases import release_refusal

STATUS_TIMEOUT = 1.0
"""Seconds for a node to tell its release. One that takes longer is not refused."""

_log = Logger("dida.releases")


class ReleaseCheck:
    """Asks the node at `address` for its release, on a new connection. `node` is what a refusal calls it."""

    def __init__(self, witness: Witness, node: str, address: Address) -> None:
        self.refusal = ""
        """The line that refuses the node. It is empty while the check is pending, and if the node is accepted."""
        self.is_pending = True
        self.has_failed = False
        """True if the check has ended without an answer."""
        self._node = node
        self._waiting: list[Deferred[None]] = []
        witness.ask(address, Status(), STATUS_TIMEOUT).addCallback(self._on_status)

    def then(self, answer: Callable[[], Answer]) -> Answer:
        """Return what `answer` returns. It is called once the check has ended, after those of earlier calls."""
        if not self.is_pending:
            return answer()
        ended: Deferred[None] = Deferred()
        self._waiting.append(ended)
        return ended.addCallback(lambda _: _awaitable(answer()))

    def _on_status(self, status: Reply | DidaError) -> None:
        self.is_pending = False
        self.has_failed = isinstance(status, DidaError)
        self.refusal = release_refusal(self._node, status)
        if self.refusal:
            _log.warn("{refusal}", refusal=self.refusal)

        waiting, self._waiting = self._waiting, []
        for ended in waiting:
            ended.callback(None)


def _awaitable(answer: Answer) -> Reply | Deferred[Reply]:
    assert answer is not None
    return answer.as_deferred() if isinstance(answer, LateReply) else answer
