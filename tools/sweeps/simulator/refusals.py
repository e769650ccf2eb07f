"""The check that an error which says "nothing was changed" is true.

Each request names the changes that it asks for. A change must not exist while all requests for it have been refused
with such an error. A request that has no reply yet, or any other reply, may have made it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from typing import Any

from dida import errors
from dida.protocols.replication.keys import stored_key
from dida.protocols.wire.durable import Retry, Revoke
from dida.protocols.wire.messages import (
    IN_DOUBT,
    Commit,
    Create,
    Error,
    LedgerCommit,
    Replace,
    Reply,
    Request,
    UpdateIf,
    Write,
)
from dida.protocols.wire.runs import Run
from dida.scheduler.ledger.store.rows import Job, Revocation
from dida.scheduler.ledger.store.table import Table
from tools.sweeps.simulator.network import Cluster

NO_EFFECT = (errors.UNAVAILABLE, errors.FENCED, errors.STORAGE_FULL)


class _Requests:
    """Counts, for each change, the requests that may have made it."""

    def __init__(self) -> None:
        self._possible: Counter[Hashable] = Counter()

    def on_request(self, changes: Iterable[Hashable]) -> None:
        self._possible.update(changes)

    def on_reply(self, changes: Iterable[Hashable], reply: Reply) -> None:
        if isinstance(reply, Error) and reply.code in NO_EFFECT and IN_DOUBT not in reply.object:
            self._possible.subtract(changes)

    def is_refused(self, change: Hashable) -> bool:
        return change in self._possible and not self._possible[change]


class StorageRefusals:
    """Checks that a group of storage nodes does not store a write after replying that nothing was changed.

    A write is identified by its key and its new value. It may be stored if any request for it got another reply, or
    none.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._requests = _Requests()
        self._asked: dict[Any, list[tuple[str, str]]] = {}
        self._refused: dict[tuple[str, str], None] = {}

    def on_request(self, token: Any, request: Request) -> None:
        """Record that the writes of a request may be stored from now on.

        Raises AssertionError if such a write is already stored, although every earlier request for it was refused.
        """
        changes = list(_values_of(request))
        if changes:
            self._check(changes)
            self._requests.on_request(changes)
            self._asked[token] = changes

    def on_reply(self, token: Any, reply: Reply) -> None:
        """Note a reply as it leaves its node, whether or not it will arrive."""
        changes = self._asked.pop(token, ())
        self._requests.on_reply(changes, reply)
        self._refused.update(dict.fromkeys(filter(self._requests.is_refused, changes)))

    def check_all(self) -> None:
        """Raise AssertionError if a node stores a value for which every request was refused."""
        self._check(self._refused)

    def _check(self, changes: Iterable[tuple[str, str]]) -> None:
        for key, value in filter(self._requests.is_refused, changes):
            for node in self._cluster.nodes.values():
                versions = node.replica.state.store.versions(key) if node.replica else ()
                assert all(entry.value != value for entry in versions), (
                    f"{node.name} has {key!r} {value[:50]}, though its writer was told that nothing was changed"
                )


def _values_of(request: Request) -> Iterator[tuple[str, str]]:
    if isinstance(request, Write | Create | Replace | UpdateIf):
        yield request.key, request.new if isinstance(request, Replace | UpdateIf) else request.value
    if isinstance(request, Commit):
        is_ledger = isinstance(request, LedgerCommit)
        yield from ((stored_key(key, is_ledger), value) for key, value in request.writes.items() if value is not None)
    if isinstance(request, LedgerCommit):
        yield from ((key, value) for key, values in request.user_writes.items() for value in values if value)


class SchedulerRefusals:
    """Raises AssertionError if a scheduler makes a change but tells the client that nothing was changed.

    Each change is attributed to the scheduler that made it first. So a retry at another scheduler cannot hide a false
    refusal. Schedulers are identified by their URLs.
    """

    def __init__(self) -> None:
        self._requests = _Requests()
        self._makers: dict[str, str] = {}

    def on_request(self, scheduler: str, request: Request) -> None:
        """Note that a request has reached a scheduler."""
        self._requests.on_request((scheduler, change) for change in _changes_of(request))

    def on_reply(self, scheduler: str, request: Request, reply: Reply) -> None:
        """Record a scheduler's reply, and check that it does not deny a change that this scheduler has made."""
        for change in _changes_of(request):
            self._requests.on_reply([(scheduler, change)], reply)
            self._check(change)

    def on_started(self, scheduler: str, client_id: str) -> None:
        """Record that a scheduler has started a run, and check that it has not refused the submission."""
        self._on_made(scheduler, f"the run {client_id}")

    def on_commit(self, scheduler: str, rows: Table) -> None:
        """Check that a scheduler has not refused the runs, retries and revocations in its committed batch."""
        for job in rows[Job].values():
            self.on_started(scheduler, job.client_id)
            self._on_made(scheduler, f"the retry {job.retry_id} of {job.id}")
        for task in rows[Revocation]:
            self._on_made(scheduler, f"the revocation of {task}")

    def _on_made(self, scheduler: str, change: str) -> None:
        self._makers.setdefault(change, scheduler)
        self._check(change)

    def _check(self, change: str) -> None:
        maker = self._makers.get(change)
        assert not self._requests.is_refused((maker, change)), (
            f"{maker} has made {change}, and has told its client that nothing was changed"
        )


def _changes_of(request: Request) -> list[str]:
    match request:
        case Run():
            return [f"the run {request.id}"]
        case Retry():
            return [f"the retry {request.id} of {request.run}"]
        case Revoke():
            return [f"the revocation of {task}" for task in request.tasks]
    return []
