"""Builds the data directories of a recovered system. It touches nothing else, so a rehearsal can use it too."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import SystemRandom
from secrets import token_hex

from attrs import frozen

from dida.errors import DidaError, plain
from dida.process.clock import time_of_day
from dida.storage.replication.state.recovery import Recovered
from dida.storage.replication.state.replica_state import ReplicaState
from dida.supervisor.backup import history_backup, restoring
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.repository import Manifest, Repository
from dida.supervisor.reporter import Reporter


@frozen
class Builder:
    """Writes the directories of one server's nodes into `data`."""

    data: Path
    reporter: Reporter
    number: int = 1
    """The server's number."""
    scheduler: str = ""
    """The address of its scheduler; empty on one machine."""
    cluster: str = "dida"
    """The storage's `--cluster`."""
    is_paused: bool = False
    """True for a separate copy of the system, whose queues and schedules start paused."""

    def restore(
        self,
        repository: Repository,
        manifest: Manifest,
        progress: Progress,
        on_state: Callable[[ReplicaState], None] = lambda state: None,
    ) -> None:
        """Build the records and the history of a backup. `on_state` sees each storage group's state."""
        for index, group in enumerate(manifest.groups, 1):
            with progress.stage("restoring the records"):
                recovered = restoring.load_records(repository, manifest, index)
                self.write_storage(recovered, group.replica if len(manifest.groups) > 1 else self.number, group.group)
                on_state(recovered.state)

        with progress.stage("restoring the history"):
            folder = self.data / f"sc{self.number}"
            restoring.write_history(repository, manifest, folder)
            keep_history(folder, self.reporter)

    def write_storage(self, recovered: Recovered, replica: int, group: str) -> None:
        """Prepare a storage group's state for its new life, and write the directory of its only node."""
        state, reporter = recovered.state, self.reporter
        restoring.replace_leader(state, self.scheduler)
        restoring.skip_lost_versions(state, time_of_day(), SystemRandom())
        restoring.rename_system(state, token_hex(6), is_separate=self.is_paused)
        if restoring.has_outbox(state):
            command = "adopt" if self.is_paused else "resend --since TIME, with a time before the one above"
            reporter.say(f"outbox   sends nothing until you run dida outbox {command}")
        if self.is_paused and (running := restoring.pause(state)):
            reporter.warn(
                f"dida up repeats the steps that were under way ({running:,}): keep it away from live services"
            )
        if overdue := restoring.overdue_timers(state, time_of_day()):
            reporter.say(
                f"timers   {overdue:,} overdue: sleeps, timeouts, delayed runs and schedules are due at dida up"
            )

        owner = {"id": f"s{replica}", "replica": replica, "cluster": self.cluster, "shard": group}
        restoring.write_storage(recovered, self.data / f"s{replica}", owner)


def keep_history(scheduler: Path, reporter: Reporter) -> None:
    """Keep the history in a scheduler's directory from expiring as soon as the system starts."""
    try:
        history_backup.note_recovery(scheduler, time_of_day())
    except DidaError as problem:  # A damaged history must not prevent the recovery of the records.
        reporter.warn(plain(problem))
