"""Finds a scheduler's runs by the ids that their clients gave them, and by their short ids."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from dida.errors import ID_IN_USE, DidaError
from dida.protocols.wire.records import short_id
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import KEY_ORDER
from dida.scheduler.runs.run_record import RunRecord

MAX_FORGOTTEN = 100_000
"""The most runs of clients' ids that are remembered after they were dropped, and are not started again."""


class RunIds:
    """The ids that clients gave their runs, and the short ids of runs."""

    def __init__(self) -> None:
        self.suffix = ""
        """The host of tests adds this to computed ids, so that they differ between tests."""
        self._named: dict[str, RunRecord] = {}
        """By the client's id."""
        self._short: dict[str, RunRecord] = {}
        """By the part before the hyphen, and by `short_id`; the newest run."""
        self._forgotten: OrderedDict[str, None] = OrderedDict()
        self._journalled: OrderedDict[str, None] = OrderedDict()
        """Those that had a journal. The storage refuses their ids for longer, since it does not count the others."""

    def in_short(self, name: str) -> RunRecord | None:
        """Return the newest run of a client's id with the short id `r7` (the client's id ends in 7), or `r7-` and
        the next characters."""
        return self._short.get(name)

    def with_key(self, key: str) -> RunRecord | None:
        """Return the run that has this idempotency key."""
        return self._named.get(key)

    def known(self, id: str, input: str, operators: Sequence[str], application: str) -> str | None:
        """Return the id of the run that the same request has started; id-in-use if another request has the client's
        id."""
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

    def keep(self, run: RunRecord) -> None:
        """Remember a run."""
        if run.client_id:
            self._named.setdefault(run.client_id, run)
            for name in _short_names(run):
                self._short[name] = run

    def drop(self, run: RunRecord) -> None:
        """Drop a run that has ended; remember its id for a while, so that it is neither started nor adopted again."""
        self.release(run)
        self.forget(run.id, run.updated)

    def release(self, run: RunRecord) -> None:
        """Let another record of the same run take the place of this one."""
        if self._named.get(run.client_id) is run:
            del self._named[run.client_id]
        for name in _short_names(run):
            if self._short.get(name) is run:
                del self._short[name]

    def forget(self, run: str, journalled: bool = False) -> None:
        """Remember the id of a run that has ended and is not known any more."""
        ids = self._journalled if journalled else self._forgotten
        ids[run] = None
        if len(ids) > MAX_FORGOTTEN:
            ids.popitem(last=False)


def _short_names(run: RunRecord) -> tuple[str, str]:
    return run.id.partition("-")[0], short_id(run.id)
