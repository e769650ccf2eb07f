"""One seed: users work while faults strike, and report each promise that they see broken."""

from __future__ import annotations

import re
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, NamedTuple, TypeVar

from twisted.internet.defer import Deferred, DeferredList

from dida.client.awaited import Client
from dida.client.system_client import connect_system
from dida.errors import DidaError, LostUpdate, TimedOut, Unavailable, UnknownOutcome
from dida.protocols.wire.messages import DEFAULT_DEADLINE, IN_DOUBT
from tools.sweeps.whole_system.network import Pipe
from tools.sweeps.whole_system.world import World, address_of

T = TypeVar("T")
Use = Callable[["Trial", Client], Awaitable[None]]
Fault = Callable[["Trial"], Awaitable[None]]

FAULTY_SECONDS = 60.0
RECOVERY_SECONDS = 20.0
"""A call that begins so long after packets began to be dropped must succeed."""
ENDING_SECONDS = 340.0
"""How long the users may take to end after the last fault has begun."""
PASSING = (Unavailable, TimedOut, UnknownOutcome, LostUpdate)
"""The errors that a fault may cause."""

_VERB = re.compile(rb"(?:^|\n)(?:#\S+ )?([a-z-]+)")


def is_in_doubt(problem: DidaError) -> bool:
    """Return True unless an error promises that nothing has changed."""
    return isinstance(problem, UnknownOutcome | TimedOut) or IN_DOUBT in problem.object


class Standstill(NamedTuple):
    """A fault under which the system cannot serve, and the beginning of the reason that its status must give."""

    since: float
    reason: str


class Trial(World):
    """A world in which the named `faults` strike, one at a time."""

    def __init__(
        self,
        seed: int,
        faults: Mapping[str, Fault] | None = None,
        is_traced: bool = False,
        groups: int = 1,
        max_memory: int | None = None,
    ) -> None:
        self.findings: defaultdict[str, list[str]] = defaultdict(list)
        """For each broken promise, the cases."""
        self.calls: Counter[str] = Counter()
        self.verbs: set[str] = set()
        """What clients and gateways have sent."""
        self.dropping_since: float | None = None
        self.standstill: Standstill | None = None
        self.calm_since: float | None = float("-inf")
        """When the last fault ended, or None during one."""
        self.write_hooks: list[Callable[[Pipe, bytes], None]] = [self._note_verbs]
        self._is_traced = is_traced
        self._unfinished: list[str] = []
        super().__init__(seed, groups, max_memory)
        self.on_write = self._on_write
        self.kinds = list(faults or ())
        self._faults = list((faults or {}).values())
        self._faults_end = self.now + FAULTY_SECONDS
        self.is_striking = True

    def _on_write(self, pipe: Pipe, data: bytes) -> None:
        for hook in self.write_hooks:
            hook(pipe, data)

    def _note_verbs(self, pipe: Pipe, data: bytes) -> None:
        if pipe.host.id.startswith(("@", "gw")) and pipe.peer.id in self.node_ids:
            self.verbs.update(verb.decode() for verb in _VERB.findall(data))

    def say(self, text: str) -> None:
        if self._is_traced:
            sys.__stdout__.write(f"{self.now:8.3f} {text}\n")

    def wrong(self, promise: str, detail: object) -> None:
        self.findings[promise].append(str(detail))
        self.say(f"WRONG {promise}: {detail}")

    def check(self, holds: object, promise: str, detail: object) -> None:
        if not holds:
            self.wrong(promise, detail)

    # --- for users ------------------------------------------------------------------------------

    async def going_on(self, pause: float = 0.0) -> bool:
        """Wait for the next call, and return False once the faults end.

        By default a user is often idle for seconds, so that a fault begins without its client noticing.
        """
        await self.sleep(self.rng.uniform(0.2, 2) * (pause or self.rng.choice((1, 1, 1, 6))))
        return self.now < self._faults_end

    async def settle(self) -> None:
        """Wait until all faults are over, and all that they have held back has arrived."""
        while self.is_striking:
            await self.sleep(1)
        await self.sleep(5)

    async def attempt(self, call: Awaitable[T]) -> T:
        """Return the result of a call that has just begun. It must succeed if a fault has lasted for a while."""
        since, began = self.dropping_since, self.now
        self.calls["calls"] += 1
        try:
            return await call
        except PASSING as problem:
            is_excused = since is None or began < since + RECOVERY_SECONDS or isinstance(problem, LostUpdate)
            self.check(is_excused, "clients are served while a fault lasts", problem)
            raise

    async def insist(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call until no fault makes it fail."""
        while True:
            try:
                return await self.attempt(call())
            except PASSING:
                await self.sleep(0.5)

    async def connect(self, name: str, first: str = "", deadline: float = DEFAULT_DEADLINE) -> Client:
        """Return a client on a host of its own. It is given the addresses of all nodes, beginning with any."""
        ids = self.rng.sample(self.node_ids, len(self.node_ids))
        urls = [str(address_of(id)) for id in sorted(ids, key=first.__ne__)]
        host = self.hosts.get(f"@{name}") or self.add_host(f"@{name}")
        return await self.insist(lambda: connect_system(host, *urls, deadline=deadline))

    # --- the whole ------------------------------------------------------------------------------

    def play(self, users: Collection[tuple[str, Use]]) -> None:
        """Run these users, by name, until all have ended or their time is over."""
        work = [Deferred.fromCoroutine(self._use(name, use)) for name, use in users]
        done = DeferredList([*work, Deferred.fromCoroutine(self._strike())], fireOnOneErrback=True, consumeErrors=True)
        self.run(FAULTY_SECONDS + ENDING_SECONDS, lambda: done.called)
        done.addErrback(lambda failure: self.wrong("the sweep itself works", failure.value.subFailure.getTraceback()))
        for name in self._unfinished:
            self.wrong(f"{name}: its calls end", "it is still waiting")

    async def _use(self, name: str, use: Use) -> None:
        self._unfinished.append(name)
        try:
            await use(self, await self.connect(name))
        except Exception as problem:  # noqa: BLE001 - whatever a user does not expect is a finding
            self.wrong(f"{name}: it gets no other error", f"{type(problem).__name__}: {problem}")
        self._unfinished.remove(name)

    async def _strike(self) -> None:
        await self.sleep(self.rng.choice((0.1, 2)))  # the first fault may come before a user's first call
        while self.now < self._faults_end:
            if self._faults:
                self.calm_since = None
                await self.rng.choice(self._faults)(self)
                self.calm_since = self.now
            await self.going_on(4)
        self.is_striking = False

    def on_log_event(self, event: dict[str, Any]) -> None:
        """Report a failure that a node has logged."""
        if "log_failure" in event:
            self.wrong("no node logs a bug", event["log_failure"].getTraceback()[-1200:])
