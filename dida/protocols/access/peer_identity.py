"""Verifies that a connection really comes from the storage node that it claims to come from.

A storage node that connects to another one sends its URL and a random word (`peer URL WORD`). The other node connects
to that URL and asks whether the word is the node's (`vouch WORD`). So a line that a client types never counts as a
member's message, and no keys have to be distributed. This does not protect against an attacker who can listen at a
member's URL, or read the network's traffic.

A node that presents a storage node's certificate is not asked to vouch.
"""

from __future__ import annotations

from collections.abc import Callable

from attrs import Factory, define
from twisted.internet.defer import Deferred, succeed
from twisted.python.failure import Failure

from dida.protocols.wire.messages import Ok, Reply


@define(eq=False)
class PeerIdentity:
    """The claimed identity of the other side of one connection."""

    url: str
    ask: Callable[[], Deferred[Reply]]
    """Asks the node at `url` to confirm that it opened this connection."""
    refusal: str = ""
    """The reason why this node rejects the peer as incompatible, or empty if it does not."""
    proved: bool = False
    _waiting: list[Deferred[bool]] = Factory(list)

    def proof(self) -> Deferred[bool]:
        """Return a Deferred that fires with True if the node at `url` confirms the claim, and otherwise with False.

        A confirmation is cached. Until then, each call asks again, but concurrent calls share one request.
        """
        if self.proved:
            return succeed(True)
        answer: Deferred[bool] = Deferred()
        self._waiting.append(answer)
        if len(self._waiting) == 1:
            self.ask().addBoth(self._answered)
        return answer

    def _answered(self, reply: Reply | Failure) -> None:
        self.proved = isinstance(reply, Ok)
        waiting, self._waiting = self._waiting, []
        for answer in waiting:
            answer.callback(self.proved)
