"""Simulated clients that write, delete and read task results while the ledger compresses them into packs."""

from __future__ import annotations

from functools import partial
from itertools import count, product
from random import Random

from dida.protocols.wire.messages import Ok
from dida.protocols.wire.results import GetResults, PutResult
from tools.sweeps.simulator.audit import Audit
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.runs import SimulatedRuns
from tools.sweeps.simulator.scheduler import EPOCH, MAX_SKEW

COLLIDING = tuple(map("".join, product(("plumless", "buckeroo"), repeat=3)))
"""Eight names with the same CRC-32, also after any common prefix."""
TTLS = (0.0, 0.0, 0.0, 0.5, 2.0)
MAX_PAUSE = 2.5
"""The most seconds between two changes of a key."""


class ResultClients:
    """One sequential client for each result key. Raises AssertionError if a read does not match the last write."""

    def __init__(self, world: SimulatedRuns, submit: Submit, audit: Audit, rng: Random) -> None:
        self._world = world
        self._submit = submit
        self._audit = audit
        self._rng = rng
        self._values = count()
        self._expected = {f"result-{name}": PutResult(name) for name in COLLIDING}
        """For each key, the last write that took effect."""

    def begin(self) -> None:
        """Start the clients, if the plan has packs."""
        for key in self._expected if self._world.plan.packs else ():
            self._store(key, self._rng.choice((0.0, 0.0, 1.0)))

    def _store(self, key: str, delay: float) -> None:
        value, ttl = f"value-{next(self._values)}", self._rng.choice(TTLS)
        seals = not ttl and self._rng.random() < 0.4
        self._write(PutResult(key, value, ttl, "sealed" if seals else "finished"), delay)

    def _write(self, request: PutResult, delay: float = 0.0) -> None:
        if request.value is None or request.ttl:
            self._audit.losses.forgetting.add(request.key)
        self._submit(request, partial(self._on_written, request), delay)

    def _on_written(self, request: PutResult, reply: Ok) -> None:
        assert "revision" in reply.object, f"{request} is refused"
        self._audit.losses.forgetting.discard(request.key)
        if request.value is None or self._expected[request.key].finality != "sealed":
            self._expected[request.key] = request
        self._read(request.key, self._rng.uniform(0, MAX_PAUSE))

    def _read(self, key: str, delay: float) -> None:
        self._submit(GetResults({key: 0}), partial(self._on_read, key, self._world.cluster.now + delay), delay)

    def _on_read(self, key: str, asked: float, reply: Ok) -> None:
        """Check a read against the last write, and send the next request unless the faults have ended.

        Close to a result's expiry, it may be present or absent, since the leaders' clocks differ.
        """
        expected, found = self._expected[key].value, reply.object["results"].get(key, (0, None))[1]
        until = self._audit.results.get((key, expected or ""), 0.0)  # it may have expired before its commit
        may_have_expired = self._expected[key].ttl and until <= EPOCH + MAX_SKEW + self._world.cluster.now
        assert found == expected or (found is None and may_have_expired), f"{key} is read as {found}, not {expected}"
        has_expired = 0 < until < EPOCH - MAX_SKEW + asked
        assert not (found and has_expired), f"{key} is read after it has expired"
        if self._world.calm:
            return
        choice = self._rng.random()
        if choice < 0.3:
            self._store(key, 0.0)
        elif choice < 0.45:
            self._write(PutResult(key))
        else:
            self._read(key, self._rng.uniform(0, MAX_PAUSE))
