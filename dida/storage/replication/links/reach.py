"""Tracks which addresses do not answer this process. If such a node is alive, the link to it is broken.

An address is **unreached** once it has answered nothing for several timeouts. That alone does not tell a broken link
from a node that has stopped. A link is **broken** if the node has also shown signs of life for a while: its own
requests arrive here, or a third node reaches it. Members report their unreached addresses to each other, but log only
the broken links.

This state outlives views and incarnations. Otherwise a node that has left for a broken link would be readmitted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from math import inf

from attrs import Factory, define

from dida.storage.replication.base.context import ReplicaContext

UNREACHED_TIMEOUTS = 3
"""How long an address must fail to answer before it counts as unreachable, in reply timeouts.

A member that is completely silent is removed sooner than that.
"""
RETRY_INTERVAL = 1.0
"""An assumed upper bound on the seconds between two attempts to contact a node.

It covers attempts to connect, and probes of a node outside the group. The real intervals are set elsewhere.
"""


@define
class _Outage:
    """An ongoing period in which an address does not answer, with any signs that its node is alive."""

    first_failure: float
    last_failure: float
    alive_since: float = -inf
    """When the latest uninterrupted series of signs of life began."""
    alive_at: float = -inf
    longest_silence: float = 0.0
    """The longest gap in seconds between two signs of life since `alive_since`.

    The node may have been down for that long.
    """


@define
class Reach:
    """Tracks, by URL, whether this process's requests are answered."""

    context: ReplicaContext
    ids: dict[str, str] = Factory(dict)
    """Maps each known node's URL to its id, for use in log messages."""
    unreached: set[str] = Factory(set)
    broken: set[str] = Factory(set)
    """The unreachable addresses whose nodes are known to be alive. It is a subset of `unreached`."""
    _outages: dict[str, _Outage] = Factory(dict)
    _answered_at: dict[str, float] = Factory(dict)

    @property
    def failing(self) -> Collection[str]:
        """The addresses that have not answered since a request to them failed."""
        return self._outages.keys()

    def on_reply(self, url: str, now: float) -> bool:
        """Note that an address has answered, however late. Return True if it had counted as unreachable."""
        self._answered_at[url] = now
        if url not in self._outages:
            return False

        was_unreached = url in self.unreached
        if url in self.broken:
            self.context.note(f"{self._link_to(url)} works again")
        self._end_outage(url)
        return was_unreached

    def on_failure(self, url: str, now: float) -> None:
        """Note that a request has got no reply."""
        outage = self._outages.setdefault(url, _Outage(now, now))
        outage.last_failure = now
        if now - outage.first_failure >= UNREACHED_TIMEOUTS * self.context.reply_time:
            self.unreached.add(url)

    def on_sign_of_life(self, url: str, at: float) -> None:
        """Record evidence that the node at `url` was running at time `at`.

        If an unreachable node keeps showing such signs of life, the link to it counts as broken.
        """
        outage = self._outages.get(url)
        if outage is None or at <= max(outage.alive_at, outage.first_failure):
            return
        if at - outage.alive_at > self._longest_gap:
            outage.alive_since = at
            outage.longest_silence = 0.0
        outage.longest_silence = max(outage.longest_silence, at - max(outage.alive_at, outage.alive_since))
        outage.alive_at = at
        alive_for = at - outage.alive_since - outage.longest_silence

        # A node that has just been started or resumed answers within this time.
        is_overdue = alive_for >= self.context.reply_time + 2 * RETRY_INTERVAL
        if is_overdue and url in self.unreached and url not in self.broken:
            self.broken.add(url)
            self.context.note(f"{self._link_to(url)} is broken: that node is running, but {url} does not answer here")

    def is_running(self, url: str, now: float) -> bool:
        """Return True if the node at an address has just answered, or keeps showing other signs of life."""
        outage = self._outages.get(url)
        if outage is not None:
            return now - outage.alive_at <= self._longest_gap
        return now - self._answered_at.get(url, -inf) <= RETRY_INTERVAL / 2

    def is_untested(self, url: str, now: float) -> bool:
        """Return True if it is too early to tell whether the link to an address is broken.

        Requests must first have failed long enough for other nodes to report whether they reach the address.
        """
        outage = self._outages.get(url)
        return outage is None or now - outage.first_failure < (UNREACHED_TIMEOUTS + 1) * self.context.reply_time

    def reply_ages(self, urls: Iterable[str], now: float) -> dict[str, float]:
        """Return how many seconds ago each of `urls` answered this node, for a peer that cannot reach them.

        Addresses without a recent answer are omitted.
        """
        ages = {url: now - self._answered_at.get(url, -inf) for url in urls}
        return {url: age for url, age in ages.items() if age <= self._longest_gap}

    def on_reply_ages(self, ages: Mapping[str, float], now: float) -> None:
        """Record a peer's report of how many seconds ago each address answered it, as signs of life."""
        for url, age in ages.items():
            self.on_sign_of_life(url, now - age)

    def on_pause(self, now: float) -> None:
        """Forget recent failures, because this process was paused.

        Addresses that already count as unreachable remain unreachable.
        """
        self._outages = {url: outage for url, outage in self._outages.items() if url in self.unreached}
        for outage in self._outages.values():
            outage.last_failure = outage.alive_since = now
            outage.longest_silence = 0.0

    def tick(self, now: float) -> None:
        """Expire outdated failures.

        An outage is forgotten once requests to its address have ceased. A link no longer counts as broken once its node
        stops showing signs of life.
        """
        for url, outage in list(self._outages.items()):
            if now - outage.last_failure > self._longest_gap:
                self._end_outage(url)
            elif now - outage.alive_at > self._longest_gap:
                self.broken.discard(url)

    def forget(self, url: str) -> None:
        """Forget an address that this node no longer knows."""
        self.ids.pop(url, None)
        self._answered_at.pop(url, None)

    @property
    def _longest_gap(self) -> float:
        """The longest expected gap in seconds between two failed requests to a node, or two signs that it is alive."""
        return 2 * (self.context.reply_time + self.context.config.ping_interval) + RETRY_INTERVAL

    def _end_outage(self, url: str) -> None:
        del self._outages[url]
        self.unreached.discard(url)
        self.broken.discard(url)

    def _link_to(self, url: str) -> str:
        return f"the link from {self.context.me.id} to {self.ids.get(url, url)}"
