"""How long outcomes and idempotency keys are kept."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from functools import lru_cache
from heapq import heappop, heappush
from typing import Any

from msgspec.structs import replace

from dida.base.interning import MAX_INTERNED, interned
from dida.protocols.wire.runs import OUTBOX_KEY, SENT_BY
from dida.scheduler.ledger.rows import DONE, ENDED, Job, Key
from dida.scheduler.ledger.slices import for_each, in_order
from dida.scheduler.ledger.table import Table
from dida.scheduler.runs.ended_runs import EndedRuns

MAX_BYTES = 2**27
MAX_AGE = 7 * 86_400.0
KEY_AGE = 86_400.0
"""Seconds after the end of its run for which an idempotency key holds, at least."""
RESEND_AGE = 120.0
"""The same for the id of a submission that has joined another run, and that only its client may send again."""
JOINED_TASK = "dida-task-5c1e9a7f/"
"""The prefix of the key under which a task's id leads to the run that the task has joined."""
MAX_JOINED_TASKS = 50_000
"""Beyond that number of such keys, the oldest are forgotten early."""
UNPAID_AGE = 30 * 86_400.0
"""For a failed compensation and its flows, since they are the only record of what is owed."""
CROWDED_AGE = 60.0
"""In place of MAX_AGE while the storage is nearly full."""
AT_ONCE = 1000


@lru_cache(MAX_INTERNED)
def _shared_dict(*items: tuple[str, object]) -> dict[str, Any]:
    return dict(items)


def _share_values(job: Job) -> None:
    """Let an ended job use the same objects as others for equal values. None of these is ever changed in place."""
    job.operators = interned(job.operators)
    job.queue = interned(job.queue)
    job.application = interned(job.application)
    job.awaited = job.awaited or _shared_dict()
    if job.call is not None:
        job.call = replace(job.call, files=_shared_dict(*job.call.files.items()), epilogue=interned(job.call.epilogue))


class Retention:
    """The ended jobs, and the run of each client id."""

    def __init__(self, table: Table, keep: int) -> None:
        self.runs: dict[str, str] = {}
        self._table = table
        self._keep = keep
        self._ended: EndedRuns[Job] = EndedRuns()
        self._held: OrderedDict[Job, None] = OrderedDict()
        self._calls: deque[Job] = deque()
        """Those that are successful calls of flows. They go first, so that a large `map` displaces nothing else."""
        self._keys: list[tuple[float, str]] = []
        """A heap."""
        self._joined_rows: dict[str, str] = {}
        """The run that an outbox row has joined, by the id that its own run would have had."""
        self._joined_tasks: OrderedDict[str, Key] = OrderedDict()
        """The keys that begin with JOINED_TASK, in the order in which they were last stored."""

    def load(self) -> Iterator[None]:
        """Index the stored keys."""
        yield from for_each((yield from in_order(self._table[Key].values(), lambda key: key.until)), self._index)

    def _index(self, key: Key) -> None:
        if key.id.startswith(JOINED_TASK):
            self._joined_tasks[key.id] = key
            self._joined_tasks.move_to_end(key.id)
            return
        self.runs[key.id] = key.run
        heappush(self._keys, (key.until, key.id))
        if key.request and key.id.startswith(OUTBOX_KEY):
            self._joined_rows[key.request] = key.run

    def add_key(self, key: Key) -> None:
        """Remember the run of a client's id for a while."""
        self._index(key)
        self._table.put(key)

    def add_joined_task(self, task: str, run: str, now: float) -> None:
        """Remember the run that a framework's task has joined."""
        self.add_key(Key(JOINED_TASK + task, run, now + KEY_AGE))
        if len(self._joined_tasks) > MAX_JOINED_TASKS:
            self._table.remove(self._joined_tasks.popitem(last=False)[1])

    def joined_by_task(self, task: str) -> str:
        """Return the id of the run that the task with this id has joined, or an empty string."""
        key = self._joined_tasks.get(JOINED_TASK + task)
        return key.run if key else ""

    def joined_by_row(self, own_run: str) -> str:
        """Return the id of the run that an outbox row has joined instead of starting `own_run`, or an empty string."""
        return self._joined_rows.get(own_run, "")

    def hold(self, job: Job) -> None:
        """Keep an ended job for UNPAID_AGE, whatever the other limits."""
        self.remove(job)
        self._held[job] = None

    def add(self, job: Job, more: int = 0) -> None:
        """Note that a job has ended; `more` are the bytes of other rows that go with it."""
        _share_values(job)
        size = 400 + more + len(job.input) + len(str(job.failure))
        size += sum(200 + len(step.output) + len(step.printed) + 100 * len(step.records) for step in job.steps)
        self._ended.add(job, size, failed=job.phase != DONE)
        if job.parent and not (more or job.failure):
            self._calls.append(job)

    def remove(self, job: Job) -> None:
        """Note that a job is open again."""
        self._ended.discard(job)
        self._held.pop(job, None)

    def expire(self, now: float, crowded: bool) -> Iterator[Job]:
        """Delete some of what is past the limits, and yield those jobs."""
        for _ in range(AT_ONCE):
            if not self._keys or self._keys[0][0] > now:
                break
            self._expire_key(self._table[Key][heappop(self._keys)[1]], now)
        for _ in range(min(AT_ONCE, len(self._joined_tasks))):
            oldest = next(iter(self._joined_tasks.values()))
            if oldest.until > now:
                break
            if not self._prolong(oldest, now):
                self._table.remove(self._joined_tasks.pop(oldest.id))
        while self._held and now >= next(iter(self._held)).ended + UNPAID_AGE:
            self.add(self._held.popitem(last=False)[0])
        for _ in range(min(AT_ONCE, len(self._ended))):
            job = min(filter(None, map(self._ended.oldest, (False, True))), key=lambda each: each.ended)
            young = now < job.ended + (CROWDED_AGE if crowded else MAX_AGE)
            too_large = self._ended.bytes > MAX_BYTES
            full = len(self._ended) > self._keep or too_large
            if self._calls and (full or self._calls[0] is job and not young or len(self._calls) > self._keep // 10):
                if (job := self._calls.popleft()) not in self._ended:
                    continue
            elif young and not full:
                break
            elif young:
                job = self._ended.next_to_drop(too_large)
            self.drop(job, now)
            yield job

    def _expire_key(self, key: Key, now: float) -> None:
        if key.request and key.id.startswith(OUTBOX_KEY) and self._prolong(key, now):
            return
        self._table.remove(key)
        del self.runs[key.id]
        self._joined_rows.pop(key.request, None)

    def _prolong(self, key: Key, now: float) -> bool:
        """Let a key outlast its run, since a task that has joined finds that only by the key. False if it has."""
        joined = self._table[Job].get(key.run)
        if joined is None:
            return False
        key.until = (joined.ended if joined.phase in ENDED else now) + KEY_AGE
        if key.until > now:
            self.add_key(key)
        return key.until > now

    def drop(self, job: Job, now: float) -> None:
        """Delete an ended job. Its idempotency key holds on."""
        self.remove(job)
        self._table.remove(job)
        if job.keyed and now < job.ended + KEY_AGE and self._may_be_sent_again(job.client_id):
            self.add_key(Key(job.client_id, job.id, job.ended + KEY_AGE))
        else:
            self.runs.pop(job.client_id, None)

    def _may_be_sent_again(self, key: str) -> bool:
        if not key.startswith(SENT_BY):
            return True
        sender = self._table[Job].get(key.split("/")[1])
        return sender is not None and sender.phase not in ENDED
