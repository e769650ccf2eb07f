"""The storage for a step that a worker runs speculatively, within its flow's turn (`dida.worker.core.run_ahead`)."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred, fail, succeed

from dida.base.records import Committed, Record
from dida.client.storage.verbs import arguments_of
from dida.errors import NO_SUCH_RECORD, DidaError, Unavailable
from dida.functions.defaults import KeepDefaults
from dida.functions.state import AnyDeleted
from dida.protocols.wire.messages import Commit, Read, Request
from dida.worker.core.write_buffer import UNCOMMITTED, WriteBuffer
from dida.worker.server.run_storage import RunStorage


class BufferedStorage(RunStorage):
    """A step's storage that commits to `buffer`.

    Reads of single records see the buffered writes. Most other calls are refused, and the step must then run on its
    own. No update reaches a storage node.
    """

    buffer: WriteBuffer

    def call(self, request: Request) -> Deferred[Any]:
        try:
            words = arguments_of(request, self._storage_client.max_line)
        except DidaError as problem:
            return self._refused(problem)
        if type(request) is KeepDefaults:
            return self._answer(succeed(request.text))
        if type(request) is AnyDeleted:
            return super().call(request)
        if isinstance(request, Commit) and self.contender and self.contender.overtaken_keys(request):
            return self._refused(Unavailable("this step has to wait for its turn"))
        if isinstance(request, Commit) and not any(map(self._group, (*words[0], *words[1]))):
            self.buffer.add(*words[:2])
            return self._answer(succeed(Committed()))
        if type(request) is not Read:
            self.buffer.usable = False
            return self._refused(Unavailable("this step has to run on its own"))
        if (key := words[0]) not in self.buffer.writes:
            return super().call(request)
        if (value := self.buffer.writes[key][-1]) is None:
            return self._answer(fail(DidaError(NO_SUCH_RECORD, key)))
        return self._answer(succeed(Record(key, value, UNCOMMITTED)))

    def _answer(self, result: Deferred[Any]) -> Deferred[Any]:
        return self._in_order(result, lambda result: None) if self._slots or self.after_effects else result
