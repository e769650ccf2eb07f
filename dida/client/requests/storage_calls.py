"""Carries out a client's storage operations, whose rules are in `dida.client.storage.operations`.

Those rules are imported on first use, since they bring in most of `dida.functions` and a sender of tasks needs none.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from dida.base.addresses import Address
from dida.base.records import Change, Page
from dida.base.timestamps import Timestamp
from dida.client.effects import Ask, Call, Pause
from dida.client.requests.blob_calls import BlobCalls
from dida.client.requests.discovery import FIND
from dida.client.storage.replicas import SUSPICION_SECONDS, ReplicaDirectory
from dida.errors import (
    BadRequest,
    DidaError,
    Unavailable,
    UnknownOutcome,
    Unreachable,
)
from dida.protocols.wire.messages import (
    ListRecords,
    Request,
    Watch,
    WatchKey,
)

if TYPE_CHECKING:
    from dida.client.storage.operations import ClientOperation

T = TypeVar("T")


class StorageCalls(BlobCalls):
    """The methods of `Conversation` that read, write and watch storage records."""

    def call(self, request: Request) -> Call[Any]:
        """Execute a storage request, and return what the matching method in `dida.functions.storage` returns."""
        from dida.client.storage.operations import operation_of
        from dida.functions.state import AnyDeleted
        from dida.functions.transactions import Backoff

        if isinstance(request, Backoff):
            return self._wait(request.seconds)
        if isinstance(request, AnyDeleted):
            return self._any_deleted(request.references)
        if isinstance(request, ListRecords):
            return self._list(request.from_, request.limit, request.prefix)
        return self._storage(lambda ends: operation_of(request, self.nodes.replicas, self.seen, ends, self._ids))

    def _wait(self, seconds: float) -> Call[float]:
        yield Pause(seconds)
        return self._now()

    def _any_deleted(self, references: Sequence[str]) -> Call[bool]:
        try:
            return (yield from self.with_blobs(lambda store: store.any_deleted(references)))
        except DidaError:
            return False

    def _list(self, start: str, limit: int, prefix: str) -> Call[Page]:
        from dida.client.storage.operations import ListOperation, joined

        yield from self.find_groups()
        page = Page({}, start)
        while not page.records and page.next is not None:  # a node's page may hold nothing but deleted records
            request = ListRecords(limit, page.next, prefix, after=self.seen.after)
            pages = []
            for group in self.nodes.replicas.apart():
                operation = ListOperation(group, self.seen, self._now() + self.deadline, request)
                pages.append((yield from self._carry_out(operation)))
            page = joined(pages, limit)
        return page

    def find_groups(self) -> Call[None]:
        """Ask a storage node for the replica groups, which discovery does not report. Raises unavailable."""
        from dida.client.storage.operations import GroupsOperation

        replicas = self.nodes.replicas
        replicas.on_groups(*(yield from self._storage(lambda ends: GroupsOperation(replicas, self.seen, ends))))

    def _ask_informant(self, informant: Address, seconds: float) -> Call[None]:
        """Ask the storage node at `informant` for the replica groups, and ignore any failure.

        Knowing the groups lets updates go straight to the right one. An update that is redirected counts as a retry,
        which costs more.
        """
        from dida.client.storage.operations import groups_in

        with suppress(DidaError):
            if named := groups_in((yield Ask(informant, Watch(), min(FIND, seconds)))):
                self.nodes.replicas.on_groups(*named)

    def poll_changes(self, request: WatchKey, group: int | None, seconds: float) -> Call[dict[str, Any]]:
        """Poll a replica group for changed records, and return the fields of the reply.

        If `group` is None, the request goes to the group that stores the watched key.
        """
        from dida.client.storage.operations import WatchOperation

        def begin(ends: float) -> WatchOperation:
            return WatchOperation(self._group(group), self.seen, self._now() + seconds, request)

        # Its attempts have short timeouts of their own, which a large reply must be able to outlast.
        return self._storage(begin, transfer_time=self.deadline)

    def newest_records(self, prefix: str, group: int | None, after: Timestamp) -> Call[list[Change]]:
        """Return the newest version of every record in a replica group whose key begins with `prefix`.

        The node that answers must have all updates up to the timestamp `after`. It need not have the other updates that
        this client has seen. Raises LostUpdate if some of the required updates are lost.
        """
        from dida.client.storage.operations import ListOperation
        from dida.client.storage.sessions import CausalContext

        records: list[Change] = []
        start: str | None = ""
        while start is not None:
            request, ends = ListRecords(from_=start, prefix=prefix, after=after), self._now() + self.deadline
            page = yield from self._carry_out(ListOperation(self._group(group), CausalContext(), ends, request))
            records += [Change(key, value, version) for key, ((version, value), *_) in page.records.items()]
            start = page.next
        return records

    def _group(self, number: int | None) -> ReplicaDirectory:
        if number is None:
            return self.nodes.replicas
        groups = self.nodes.replicas.apart()
        if number >= len(groups):
            raise BadRequest("the storage has been replaced by one with fewer groups: start the watch again")
        return groups[number]

    def _storage(self, make: Callable[[float], ClientOperation[T]], transfer_time: float = 0.0) -> Call[T]:
        if self._now() >= self.nodes.servers.refresh_at:
            yield from self._refresh_servers()
        if self.nodes.replicas.unknown:
            yield from self.find()
            if self.nodes.replicas.unknown:
                raise Unavailable("this system has no storage node: start one, or try dida up")
        return (yield from self._carry_out(make(self._now() + self.deadline), transfer_time))

    def _carry_out(self, operation: ClientOperation[T], transfer_time: float = 0.0) -> Call[T]:
        try:
            while True:
                informant = operation.take_informant()
                if informant is not None and (left := operation.ends - self._now()) > 0:
                    yield from self._ask_informant(informant.address, left)
                step = operation.next(self._now())
                if isinstance(step, Pause):
                    yield step
                    yield from self._find_again()
                    continue
                try:
                    reply = yield Ask(step.member.address, step.request, step.timeout, transfer_time=transfer_time)
                except BadRequest:
                    raise
                except DidaError as problem:
                    sent = not isinstance(problem, Unreachable)
                    operation.on_no_reply(step.member, problem, self._now(), sent)
                    if not sent:
                        self.nodes.replicas.suspect(step.member, self._now() + SUSPICION_SECONDS)
                    continue
                done = operation.on_reply(step.member, reply)
                if done is not None:
                    return done.value
        except UnknownOutcome as problem:
            if self._shared and (id := operation.hand_over()):
                problem.object = {**problem.object, "id": id}
            raise
        finally:
            operation.close()
