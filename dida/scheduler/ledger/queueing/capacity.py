"""Decides whether the backlog has room for another run.

Running tasks get some headroom, because the backlog shrinks only if they can send their follow-ups and end.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping

from dida.errors import Unavailable
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.rows import RUNNING, Job

MIN_HEADROOM = 1000
HEADROOM_SHARE = 0.1
MAX_SENDERS = 1000
"""The most running tasks that the status remembers as having had a submission refused."""
REFUSAL_EXPIRY_SECONDS = 10.0
"""The seconds after which a refused sender that has not tried again no longer counts as waiting."""
MAX_LISTED_SENDERS = 3


class Capacity:
    """Refuses new runs while the backlog or the storage is full. `jobs` are the ledger's runs by id."""

    def __init__(self, jobs: Mapping[str, Job], environment: LedgerEnvironment) -> None:
        self.can_drain: Callable[[], bool] = lambda: True
        """A hook that returns whether the backlog shrinks without anybody's help."""
        self._jobs = jobs
        self._environment = environment
        self._refused: OrderedDict[str, float] = OrderedDict()

    def check(self, open_runs: int, is_storage_full: bool, sender: str) -> None:
        """Raise Unavailable if the backlog or the storage has no room for a new run.

        `sender` is the id of the run that submits the new one, or an empty string.
        """
        limit = self._environment.max_backlog
        is_from_task = bool(sender) and self._is_running(sender)
        if is_from_task:
            limit += max(MIN_HEADROOM, int(HEADROOM_SHARE * limit))
            self._refused.pop(sender, None)
        if open_runs < limit and not is_storage_full:
            return

        if is_from_task:
            self._refused[sender] = self._environment.now()
            if len(self._refused) > MAX_SENDERS:
                self._refused.popitem(last=False)
        if open_runs >= limit:
            raise Unavailable(f"the backlog is full ({open_runs} runs): try again later, or raise --max-backlog")
        self.check_storage(is_storage_full, "durable runs")

    def check_storage(self, is_full: bool, what: str) -> None:
        """Raise Unavailable if the storage is nearly full, and so takes no more of `what`."""
        if not is_full:
            return
        if self.can_drain():
            advice = "let the queues drain, purge one, or raise --max-memory"
        else:
            advice = "purge a queue, cancel or delete runs, delete records, or raise --max-memory"
        raise Unavailable(f"the storage is nearly full, so it takes no new {what}: {advice}")

    def problems(self) -> list[str]:
        """Return a message for the status if running tasks are waiting for room to submit other runs."""
        since = self._environment.now() - REFUSAL_EXPIRY_SECONDS
        waiting = sorted(id for id, time in self._refused.items() if time > since and self._is_running(id))
        if len(waiting) > MAX_LISTED_SENDERS:
            waiting[MAX_LISTED_SENDERS:] = [f"and {len(waiting) - MAX_LISTED_SENDERS} more"]
        return [f"running tasks are waiting for room to send other tasks: {', '.join(waiting)}"] if waiting else []

    def _is_running(self, id: str) -> bool:
        job = self._jobs.get(id)
        return job.phase == RUNNING if job else self._environment.is_plain_run_open(id)
