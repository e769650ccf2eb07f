"""Runs a scheduler's part in the ledger (`dida.ledger.leadership`) on the reactor.

It is dormant, and sends nothing, until a durable feature is used or a storage node mentions that it holds a ledger.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Any, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from dida import errors
from dida.addresses import NodeAddress
from dida.client.storage_client import StorageClient
from dida.errors import BadRequest, DidaError, Unavailable
from dida.ledger.effects import Surroundings
from dida.ledger.leadership import TRANSIENT, Leadership, RoleChanged, Sleep, Work
from dida.ledger.ledger import Ledger
from dida.ledger.table import LEADER
from dida.wire.messages import LedgerRead, Reply, Request

T = TypeVar("T")

PROBE = 0.5
"""Seconds for the storage to say whether it holds a ledger."""
PATIENCE = 3.0
"""Seconds after the scheduler's start for which plain runs wait for that."""
RESTART = 1.0
"""Seconds before the next try after the storage has refused the ledger."""
NO_STORAGE = "durable runs need a storage node: start the scheduler with --storage R=ID@URL"
NEEDS_MAJORITY = "a standby needs storage with --membership majority: across machines it will not take over without"

_log = Logger()


class NotLeading(Unavailable):
    """The request needs the leader. It may be routed again once one is known."""


class Election:
    """One scheduler's role. `eager`: it does not wait for a durable feature to be used."""

    def __init__(
        self, reactor: Any, me: NodeAddress, storage: StorageClient, around: Surroundings, eager: bool
    ) -> None:
        self.url = str(me.address)
        self.storage = storage
        self.around = around
        self.state = Leadership(self.url, "", around)
        self.on_role: list[Callable[[], None]] = []
        self.on_commit: list[Callable[[list[object]], None]] = []
        self.on_tick: list[Callable[[], object]] = []
        """Called when the ledger may have fired timers or started runs."""
        self.was_deployed: Callable[[], bool] = lambda: False
        self._began = around.now()
        self._me = me
        self._reactor = reactor
        self._eager = eager
        self._work: Work[None] | None = None
        self._asked: Deferred[Any] | None = None
        self._sleep: IDelayedCall | None = None
        self._light = False
        self._heard = False
        """True once a storage node has said whether there is a ledger."""
        self._exists: bool | None = None
        """What the group that would hold the ledger has said."""
        self._majority = True
        self._others: list[NodeAddress] = []
        self._refusal = ""
        self._not_before = float("-inf")

    @property
    def active(self) -> bool:
        """False while it is dormant."""
        return self._work is not None

    @property
    def standby(self) -> str:
        """The leader's URL if that is another scheduler, else empty."""
        leader = self.state.leader
        return leader.url if leader is not None and leader.url != self.url else ""

    @property
    def schedulers(self) -> list[NodeAddress]:
        """This scheduler and those that can replace it, the leader first."""
        return sorted([self._me, *self._others], key=lambda each: str(each.address) != self.standby)

    @property
    def notes(self) -> list[str]:
        """What is wrong, and what to do."""
        stalled = self.state.problem and f"durable runs are waiting for the storage: {self.state.problem}"
        return [note for note in (stalled, self.standby and not self._majority and NEEDS_MAJORITY) if note]

    def status(self) -> dict[str, Any]:
        """Return the members of `status` about the election."""
        leader = self.state.leader
        return {"leading": self.state.certain, "leader": leader.url, "term": leader.term} if leader else {}

    def ledger(self) -> Ledger:
        """Return the ledger, if this scheduler is certain to lead. Raises NotLeading and BadRequest."""
        if self.state.ledger is not None and self.state.certain:
            return self.state.ledger
        self._start()
        if not self.active:
            raise BadRequest(self._refusal) if self._refusal else NotLeading(NO_STORAGE)
        raise NotLeading(f"no scheduler is leading ({self.state.problem or 'an election is under way'}): try again")

    @property
    def unsure(self) -> bool:
        """True until the storage has said whether there is a ledger, and so whether there may be a deployment.

        Unless something hints at one, that lasts only briefly: plain runs work without the storage.
        """
        if self._exists is not None or self.state.leader is not None or self.storage.replicas.unknown:
            return False
        return self.around.now() < self._began + PATIENCE or self.was_deployed()

    def check_code(self) -> None:
        """Raise NotLeading unless the catalog has the current deployment. Only another leader could change that."""
        if self.unsure:
            raise NotLeading("the storage has not said yet whether code is deployed: check that it is running")
        if (self._exists or self.state.leader) and (self.state.ledger is None or self._others):
            self.ledger()

    async def probe(self) -> DidaError | None:
        """Ask the storage whether it holds a ledger. Return its error, or None if it does."""
        try:
            await self.storage.ask_ledger(LedgerRead(LEADER, deadline=PROBE))
        except DidaError as problem:
            if problem.code not in TRANSIENT:
                self._exists = bool(self._exists)
            return problem
        self._exists = True
        return None

    async def has_ledger(self) -> bool:
        """Return True if the storage holds a ledger. Raises Unavailable if it has never said."""
        if self.active or self.storage.replicas.unknown:
            return self.active
        if problem := await self.probe():
            if problem.code in (errors.UNAVAILABLE, errors.UNKNOWN_OUTCOME) and not self._heard:
                raise Unavailable(f"durable runs are in the storage, which does not reply yet ({problem})")
            return self.active
        return True

    def on_presence(self, reply: Reply) -> None:
        """Take note of a node's reply to this scheduler's announcement."""
        if "membership" in reply.object:
            self._heard, self._majority = True, reply.object["membership"] == "majority"
            if len(self.storage.replicas.groups) == 1:
                self._exists = bool(self._exists)
            hosts = {member.address.host for member in self.storage.replicas.living}
            self.around.splittable = not self._majority and (self.around.splittable or len(hosts) > 1)
        if "ledger" in reply.object:
            self._exists = True
            self._others = [each for each in map(NodeAddress.parse, reply.object["ledger"]) if each != self._me]
        if "ledger" in reply.object or self._eager:
            self._start()

    def wake(self) -> None:
        """Note that the ledger has had an input. Those of one turn of the reactor share a batch."""
        if self._light and self._sleep is not None:
            self._light = False
            self._sleep.cancel()
            self._sleep = self._reactor.callLater(0, self._resume, None)

    def stop(self) -> None:
        """Take no further part."""
        self._work, self._not_before, self._light = None, float("inf"), False
        for pending in (self._asked, self._sleep):
            if pending is not None:
                pending.cancel()
        self._asked = self._sleep = None

    def _start(self) -> None:
        if not (self.active or self.storage.replicas.unknown) and self.around.now() >= self._not_before:
            self.state = Leadership(self.url, secrets.token_hex(6), self.around)
            self._work = self.state.run()
            self._resume(None)

    def _resume(self, given: Any) -> None:
        self._asked, self._sleep, self._light = None, None, False
        if self._work is None:
            return
        try:
            step = (
                given.throwExceptionIntoGenerator(self._work) if isinstance(given, Failure) else self._work.send(given)
            )
            while not isinstance(step, Request | Sleep):
                self._publish(step)
                if not self.active:
                    return
                step = next(self._work)
        except DidaError as problem:
            hint = ": upgrade the storage nodes" if problem.code == errors.UNKNOWN_VERB else ""
            self._give_up(f"the storage cannot hold durable runs ({problem}){hint}")
        except Exception:  # noqa: BLE001 - nothing uncommitted was acknowledged, so loading the rows again is safe
            _log.failure("the ledger ended in a bug")
            self._give_up("")
        else:
            if isinstance(step, Sleep):
                self._sleep, self._light = self._reactor.callLater(step.seconds, self._resume, None), step.light
            else:
                self._asked = self.storage.ask_ledger(step)
                self._asked.addBoth(self._resume)
            for ticked in self.on_tick:
                ticked()

    def guarded(self, change: Callable[..., T], *arguments: Any) -> T | None:
        """Give the ledger an input. After a bug, load the rows again instead of committing half a change."""
        try:
            return change(*arguments)
        except DidaError:
            raise
        except Exception:  # noqa: BLE001 - nothing uncommitted was acknowledged
            _log.failure("the ledger ended in a bug")
            self.stop()
            self._give_up("")
            return None

    def _give_up(self, why: str) -> None:
        if why and why != self._refusal:
            _log.error("{why}", why=why)
        self._work, self._refusal, self._not_before = None, why, self.around.now() + RESTART
        self.state = Leadership(self.url, "", self.around)
        self._publish(RoleChanged())

    def _publish(self, event: RoleChanged | list[object]) -> None:
        if isinstance(event, list):
            for committed in self.on_commit:
                committed(event)
            return
        if self.standby or self.state.ledger is not None:
            _log.info("{role}", role=f"standing by for {self.standby}" if self.standby else "leading")
        for note in self.notes:
            _log.warn("{note}", note=note)
        for changed in self.on_role:
            changed()
