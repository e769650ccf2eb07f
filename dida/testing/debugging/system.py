"""A local stand-in for the real system, used by every client in a step that is being debugged."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from dida.base.masking import masked
from dida.blobs.store import store_at, substitutes
from dida.client.connections.driver import Driver
from dida.client.lowlevel import ask_leader, blob_store, bypass_stand_in, leader_reply
from dida.client.sync import Client
from dida.errors import BadRequest
from dida.functions.texts import bounded
from dida.protocols.wire.durable import Signal, Tree
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.live import ReadPublished
from dida.protocols.wire.messages import Ok, Reply, Request
from dida.protocols.wire.results import GetResults
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import Cancel, ListRuns, Result, Run
from dida.testing.client import LocalClient, LocalSystem
from dida.testing.debugging.overlays import BlobOverlay, RecordOverlay

_REAL_SYSTEM_FIELDS = ("after", "leader")
"""The reply fields that are removed because they only make sense in the real system."""
MAX_SHOWN_CHARACTERS = 1000
"""The most characters of a value that are printed."""


class DebugSystem(LocalSystem):
    """A local system that reads records, blobs, runs and results from the real one (`source`), but never changes it.

    Requests to start, signal or cancel a single run, or to delete runs, are printed through `say`. Other changes are
    made locally.
    """

    def __init__(self, source: Client, say: Callable[[str], None]) -> None:
        super().__init__("no operators")  # the application is imported later, when it cannot reach the source
        self._source = source
        self._say = say
        self._unsent: dict[str, str] = {}
        self._blobs = BlobOverlay(store_at(self.catalog.blobs).files, lambda: blob_store(source))
        self.catalog.blobs = f"debug-{os.urandom(8).hex()}"
        self.storage.node.before_request = RecordOverlay(source, self.storage).before_request

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Redirect all clients of this process, except `source`, to this system during the block."""
        bypass_stand_in(self._source)
        substitutes[self.catalog.blobs] = self._blobs
        Driver.stand_in = self
        try:
            with LocalClient(self):
                yield
        finally:
            Driver.stand_in = None
            del substitutes[self.catalog.blobs]

    def _answer(self, request: Request) -> Reply:
        match request:
            case Run():
                return self._print_run(request)
            case Signal():
                self._say(f"not sent: the signal {request.name} to run {request.run}")
                return Ok()
            case Cancel():
                self._say(f"not sent: the cancellation of run {request.run}")
                return Ok(("cancelled",))
            case DeleteRuns():  # it is a ListRuns too, and those go to the source
                self._say("not sent: the deletion of runs")
                return Ok((), {"deleted": 0})
            case Result() if request.run in self._unsent:
                name = self._unsent[request.run]
                raise BadRequest(f"dida debug has not sent {name}, so it has no result: test both with dida_client")
            case Result() | ListRuns() | Tree() | ReadPublished():
                reply = leader_reply(self._source, request)
                return Ok(
                    reply.words, {name: it for name, it in reply.object.items() if name not in _REAL_SYSTEM_FIELDS}
                )
            case GetResults():
                own = self.durable.ledger.results.page(request)
                found = own if own["results"] else ask_leader(self._source, replace(request, wait=0.0))
                fields = {name: it for name, it in found.items() if name not in _REAL_SYSTEM_FIELDS}
                return Ok((), fields | {"hopeless": not found["results"]})
        return super()._answer(request)

    def _print_run(self, request: Run) -> Ok:
        name = " ".join(request.operator)
        arguments = (request.call and (request.call.arguments or request.call.summary)) or request.input
        self._say(f"not sent: {name} {bounded(masked(arguments), MAX_SHOWN_CHARACTERS)}")
        run = computed(request.id or "", request.input, request.operator, request.application or "")
        self._unsent[run] = name
        return Ok((run,), {"durable": True})
