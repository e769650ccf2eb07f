"""Finds a scheduler's runs by the ids that their clients gave them, and by their short ids."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from dida.errors import ID_IN_USE, DidaError
from dida.protocols.wire.records import short_id
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import KEY_ORDER
from dida.scheduler.executions.execution_record import ExecutionRecord

MAX_DROPPED_IDS = 100_000
"""How many ids of dropped runs are remembered, so that a repeated request does not start them again.

Runs with and without a journal are counted separately.
"""


class RunIds:
    """The ids that clients gave their runs, and the short ids of runs."""

    def __init__(self) -> None:
        self.suffix = ""
        """A suffix for computed run ids. Test systems set it, so that ids differ between tests."""
        self._named: dict[str, ExecutionRecord] = {}
        """The runs by the id that their client gave them."""
        self._short: dict[str, ExecutionRecord] = {}
        """The newest run for each short id.

        A run has two: the part of its id before the hyphen, and the longer form that `short_id` returns.
        """
        self._forgotten: OrderedDict[str, None] = OrderedDict()
        self._journalled: OrderedDict[str, None] = OrderedDict()
        """The ids of dropped runs that had a journal in the storage.

        They have their own size limit, to match the storage. The storage counts only runs with a journal, and so
        refuses their ids for longer.
        """

    def in_short(self, name: str) -> ExecutionRecord | None:
        """Return the newest run with the short id `name`, or None.

        This finds only runs that have a client-supplied id. For example, a client's id that ends in 7 gives the short
        id `r7`. `name` may also include the hyphen and the next characters of the full run id.
        """
        return self._short.get(name)

    def with_key(self, key: str) -> ExecutionRecord | None:
        """Return the run that has this idempotency key."""
        return self._named.get(key)

    def known(self, id: str, input: str, operators: Sequence[str], application: str) -> str | None:
        """Return the id of the run that an earlier copy of this request has started, or None.

        `id` is the client's id for the request. Raises an `id-in-use` error if a different request has used it.
        """
        run = self._named.get(id)
        if run is None:
            if not (self._forgotten or self._journalled):
                return None
            name = computed(id, input, operators, application) + self.suffix
            return name if self.forgotten(name) else None
        if not run.matches(input, operators, application):
            text = f"run {run.id} has that id, with a different input, chain or application: use another id {KEY_ORDER}"
            raise DidaError(ID_IN_USE, id, text)
        return run.id

    def forgotten(self, run: str) -> bool:
        """Return True if a run is known to have ended, and was dropped."""
        return run in self._forgotten or run in self._journalled

    def keep(self, run: ExecutionRecord) -> None:
        """Index a run by its client's id and its short ids, if its client gave it an id."""
        if run.client_id:
            self._named.setdefault(run.client_id, run)
            for name in _short_names(run):
                self._short[name] = run

    def drop(self, run: ExecutionRecord) -> None:
        """Drop a run that has ended; remember its id for a while, so that it is neither started nor adopted again."""
        self.release(run)
        self.forget(run.id, run.updated)

    def release(self, run: ExecutionRecord) -> None:
        """Remove a run from the indexes without marking it as ended, so that another record of it can be added."""
        if self._named.get(run.client_id) is run:
            del self._named[run.client_id]
        for name in _short_names(run):
            if self._short.get(name) is run:
                del self._short[name]

    def forget(self, run: str, journalled: bool = False) -> None:
        """Remember that an ended run was dropped, so that `forgotten` returns True for its id."""
        ids = self._journalled if journalled else self._forgotten
        ids[run] = None
        if len(ids) > MAX_DROPPED_IDS:
            ids.popitem(last=False)


def _short_names(run: ExecutionRecord) -> tuple[str, str]:
    return run.id.partition("-")[0], short_id(run.id)
