"""Brings a request to the leading scheduler, and repeats it with the same id when its reply is lost."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from dida import errors
from dida.base.addresses import Address
from dida.base.permissions import Permission
from dida.client.effects import Ask, Call, Compute
from dida.client.outcomes import advice_for, in_doubt, may_have_begun
from dida.client.requests.discovery import FIND, GRACE, Discovery
from dida.client.results import OperatorInfo, WorkerInfo
from dida.errors import (
    BadRequest,
    DidaError,
    Unreachable,
)
from dida.functions.origin import open_bulk
from dida.protocols.wire.durable import ChangeQueue, ListQueues
from dida.protocols.wire.messages import (
    Error,
    Ok,
    Reply,
    Request,
    Status,
    System,
    expect_ok,
)
from dida.protocols.wire.runs import (
    Cancel,
    ListOperators,
    ListWorkers,
    Run,
)

AGAIN = 0.2
"""The least time that a scheduler gets to accept a run, in seconds."""
STANDBY_LOOK = 3.0
"""The same where there may be a standby, so that a silent leader is noticed soon."""
LAST_REPLY = 0.7
"""The least seconds for a reply. A scheduler waits half a second for a leader before it refuses a run."""
ANSWERED = frozenset({"delivered", "hopeless"})
"""Members of a `timed-out` that is the leader's answer, and not the lack of one. Only a test's system says the last."""


class LeaderCalls(Discovery):
    """The part of a conversation that finds the leader and asks it."""

    def ask_leader(self, request: Request, slow: bool = False) -> Call[Ok]:
        """Return the leading scheduler's `ok` to a request that is safe to repeat; retry until the deadline.

        A `slow` request keeps its whole deadline, even where a standby could take over sooner.
        """
        if bulk := open_bulk.get():
            yield Compute(bulk.flush)
        if lacks_id := getattr(request, "id", None) == "":
            request = replace(request, id=self.new_id())
        is_change = hasattr(request, "id") or request.is_repeatable_change
        may_have_arrived = False
        if len(self.nodes.schedulers) > 1 and not slow:
            request = replace(request, deadline=min(request.deadline, STANDBY_LOOK))
        ends = self._now() + self.deadline
        pauses = self._backoff(ends)
        while True:
            try:
                return (yield from self._ask_scheduler(request, ends))
            except DidaError as problem:
                may_have_arrived |= may_have_begun(problem)
                is_answer = problem.code == errors.TIMED_OUT and not ANSWERED.isdisjoint(problem.object)
                if (
                    not (may_have_begun(problem) or problem.code == errors.UNAVAILABLE)
                    or is_answer
                    or self._now() >= ends
                ):
                    if id := getattr(request, "id", None):
                        problem.object = {**problem.object, "id": id}
                    if is_change and may_have_arrived and not is_answer:
                        raise in_doubt(problem, advice_for(request) if lacks_id else "") from None
                    raise
            yield next(pauses)

    def _ask_scheduler(self, request: Request, ends: float) -> Call[Ok]:
        """Return the scheduler's `ok`. While none can be reached, look for one, until `ends`."""
        if self._now() >= self.nodes.servers.refresh_at:
            yield from self._refresh_servers()
        token = self.token if request.permission is Permission.ADMIN else ""
        pauses = self._backoff(ends)
        while True:
            if not self.nodes.schedulers:
                yield from self.find()
            problem: DidaError = Unreachable("this system has no scheduler: start one, or try dida up")
            for address in self.nodes.schedulers:
                try:
                    ask = Ask(address, request, self._reply_timeout(request, ends), token)
                    reply = yield from self._ask_as_scheduler(ask)
                except Unreachable as caught:
                    problem = caught
                    continue
                except DidaError as caught:
                    if may_have_begun(caught):
                        yield from self._avoid(address)
                    raise
                leader = Address.parse(reply.object["leader"]) if "leader" in reply.object else address
                if isinstance(reply, Error) and reply.code == errors.NOT_HERE:
                    reply = yield Ask(leader, request, self._reply_timeout(request, ends), token)
                if self.nodes.schedulers[:1] != [leader]:
                    self.nodes.schedulers = list(dict.fromkeys([leader, *self.nodes.schedulers]))
                for warning in reply.object.get("warning", "").splitlines():
                    self.warn_once(warning)
                return expect_ok(reply)
            if self._now() >= ends:
                raise problem
            yield next(pauses)
            self.nodes.schedulers = []

    def _reply_timeout(self, request: Request, ends: float) -> float:
        """Return the seconds for a reply. A send waits only briefly for one beyond the user's deadline."""
        if self.has_explicit_deadline and self.deadline >= GRACE and isinstance(request, Run) and not request.wait:
            return min(request.deadline + GRACE, max(LAST_REPLY, ends - self._now()))
        return request.deadline + GRACE

    def _ask_as_scheduler(self, ask: Ask) -> Call[Reply]:
        """Return the reply. Raises Unreachable if another kind of node has taken the port of a dead scheduler."""
        if isinstance(ask.request, Cancel) and len(self.nodes.schedulers) > 1:  # a worker would accept that verb
            yield from self._expect_scheduler(ask.address)
        reply = yield ask
        if isinstance(reply, Error) and reply.code == errors.UNKNOWN_VERB:
            yield from self._expect_scheduler(ask.address)
        return reply

    def _expect_scheduler(self, address: Address) -> Call[None]:
        role = (yield Ask(address, Status(), min(FIND, self.deadline))).object.get("role", "scheduler")
        if role != "scheduler":
            raise Unreachable(f"the node at {address} is no longer a scheduler")

    def _avoid(self, silent: Address) -> Call[None]:
        """Ask the other schedulers first from now on. The storage may know of one that has started since."""
        known = list(self.nodes.schedulers)
        for member in self.nodes.replicas.living[:1] if len(known) == 1 else ():
            with suppress(DidaError):
                reply = yield Ask(member.address, System(), AGAIN)
                known += [Address.parse(each["url"]) for each in reply.object.get("schedulers", ())]
        self.nodes.schedulers = sorted(dict.fromkeys(known), key=silent.__eq__)

    def workers(self, detail: bool = False) -> Call[list[WorkerInfo]]:
        """Return the workers as the scheduler sees them; with `detail` also their slots and memory."""
        reply = yield from self.ask_leader(ListWorkers(detail=detail))
        return [WorkerInfo(worker) for worker in reply.object["workers"]]

    def operators(self) -> Call[list[OperatorInfo]]:
        """Return the operators that the workers have: `operator`, `file` and `workers` of each, by name.

        One that no worker can execute has a `problem` instead of a file.
        """
        # A sender does without these.
        from dida.protocols.wire.deployments import ListDeployments
        from dida.protocols.wire.offers import EMPTY_OFFER, offer_in

        having: dict[str, dict[str, Any]] = {}
        unable: dict[str, str] = {}
        workers = (yield from self.ask_leader(ListWorkers())).object
        if workers.get("deployments"):
            deployed = (yield from self.ask_leader(ListDeployments(detail=True))).object
            if deployed["current"]:
                return [OperatorInfo(each) for each in deployed["operators"]]
        for worker in workers["workers"]:
            try:
                reply = yield Ask(Address.parse(worker["url"]), ListOperators(), FIND)
            except DidaError:
                continue  # it can't be asked: what it has does not count now
            offer = offer_in(reply.object) or EMPTY_OFFER
            if offer.operators.keys() - having.keys():
                with suppress(DidaError):  # details need imports, which may be slow
                    reply = yield from self.ask(worker["url"], ListOperators(detail=True))
                    offer = offer_in(reply.object) or EMPTY_OFFER
            for name, file in offer.operators.items():
                found = having.setdefault(name, {"operator": name, "file": file, "workers": []})
                found["workers"].append(worker["id"])
                found.update(offer.details.get(name, {}))
            unable.update(offer.unable)
        others = {name: {"operator": name, "workers": [], "problem": reason} for name, reason in unable.items()}
        return [OperatorInfo(found) for _, found in sorted((others | having).items())]


def check_limits_known(talk: LeaderCalls, change: ChangeQueue) -> Call[None]:
    """Raise BadRequest if the leader is too old for a limit that the request sets. Removing one needs nothing."""
    if not change.sharing_limit:
        return
    from dida.protocols.wire.live import NEEDS_UPGRADE, SHARING_FORMAT  # senders do without

    status = (yield from talk.ask_leader(Status())).object
    if status.get("leading") is False and status.get("format", 0) >= SHARING_FORMAT:
        yield from talk.ask_leader(ListQueues())  # a standby answers `status` itself, but redirects this
        status = (yield from talk.ask_leader(Status())).object
    if status.get("format", 0) < SHARING_FORMAT:
        raise BadRequest(NEEDS_UPGRADE.format(change.sharing_limit))
