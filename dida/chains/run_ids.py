"""The ids of runs: those that the scheduler numbers, and those computed from a client's id.

A client's run has the same id whichever incarnation of a scheduler starts it, and so has its journal
(`dida.chains.journal`): when a scheduler that does not know it starts it again, it has its effects once.
The id depends on the whole request, so no two different runs share updates.
"""

from __future__ import annotations

import hashlib
import re
import string
from collections import OrderedDict
from collections.abc import Sequence

from dida.chains.records import short_id
from dida.chains.run_record import RunRecord
from dida.errors import ID_IN_USE, DidaError
from dida.wire.runs import OUTBOX_SUFFIX

LENGTH = 14
"""Characters of the computed part: 83 bits, so nobody finds another request with the same id."""
MAX_FORGOTTEN = 100_000
"""The most runs of clients' ids that are remembered after they were dropped, and are not started again."""

_DIGITS = string.digits + string.ascii_letters
_BASE = len(_DIGITS)
_POWERS = [_BASE**place for place in range(LENGTH)]
_NUMBER = re.compile(r"[0-9]{1,9}\Z")


def computed(id: str, input: str, operators: Sequence[str], application: str) -> str:
    """Return the id of the run that such a request starts: `r7-…` if the client's id ends in 7, `r0-…` without a
    number."""
    digest = hashlib.sha256()
    for text in (id, application, input, *operators):
        data = text.encode()
        digest.update(b"%d:" % len(data) + data)
    rest = int.from_bytes(digest.digest(), "big") % (_BASE * _POWERS[-1])
    characters = [_DIGITS[rest // power % _BASE] for power in _POWERS]
    number = _NUMBER.search(id)
    return f"r{int(number[0]) if number else 0}-{''.join(characters)}"


def outbox_run_id(key: str) -> str:
    """Return the id of the run that an outbox row starts.

    The key is random and never reused. The input is left out, because the relay may move it to the blob store.
    """
    return computed(f"{key} ", "", (), "") + OUTBOX_SUFFIX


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
            name = computed(id, input, operators, application) + self.suffix
            return name if self.forgotten(name) else None
        if not run.matches(input, operators, application):
            text = f"run {run.id} has that id, with a different input, chain or application: use another id"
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


BY_POSITION, BY_CONTENT = 0, 1
"""The schemes for the ids of a flow's calls, and so for their idempotency keys.

After a recovery from a backup, a flow may make a different call at the same position. Since ledger format 5, the id
therefore depends on the operator and its input too.
"""


def call_id(flow: str, generation: int, command: int, scheme: int, operator: str, input: str) -> str:
    """Return the id of the run that a flow's command starts."""
    return _child_id(f"{flow} {generation} {command}", scheme, operator, input)


def undo_id(call: str, scheme: int, operator: str, input: str) -> str:
    """Return the id of the run that undoes a call."""
    return _child_id(f"{call} undo", scheme, operator, input)


def _child_id(position: str, scheme: int, operator: str, input: str) -> str:
    if scheme == BY_POSITION:
        return computed(position, "", (), "")
    return computed(position, input, (operator,), "")
