"""Builds the summary lines of `dida status`: the tasks, the workers' free slots and the last backup.

The status matters most when the system is unhealthy, so each request is sent once with a short timeout, and its failure
does not fail the command.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dida.client.requests.statuses import Statuses
from dida.errors import DidaError, plain
from dida.machine.project.files import StateFolder
from dida.machine.project.state import running_pid
from dida.protocols.wire.durable import ListQueues
from dida.protocols.wire.history import ListFailures
from dida.protocols.wire.runs import ListWorkers
from dida.protocols.wire.status import PcsStatus, SchedulerStatus

if TYPE_CHECKING:
    from dida.client.sync import Client

Fields = Mapping[str, Any]

TIMEOUT = 2.0
"""The deadline of each request, in seconds.

A scheduler may itself wait 1.5 seconds for its workers to report their slots.
"""
FAILURE_HOURS = 24


def overview(d: Client, nodes: Sequence[Fields]) -> dict[str, str]:
    """Return the summary lines by their labels, omitting those about parts that the system does not have."""
    system = Statuses(nodes)
    lines = _work(d, system)
    if machines := [node for node in system.machines if node.has_replied]:
        lines["backup"] = _backup(machines)
    return lines


def _work(d: Client, system: Statuses) -> dict[str, str]:
    serving = [node for node in system.schedulers if node.state == "ready" and node.leading is not False]
    if not serving:
        return {"tasks": "unknown: no scheduler is serving"} if system.schedulers else {}
    leader = max(serving, key=lambda node: node.leading is not None)
    try:
        workers = d.ask(leader.url, ListWorkers(detail=True, deadline=TIMEOUT)).object["workers"]
    except DidaError as problem:
        return {"tasks": f"unknown: {leader.id} did not say ({plain(problem)})"}
    on_workers = sum(node.waiting for node in system.workers)
    # The scheduler counts a step as executing from when it is sent, even while it waits for a thread.
    running = max(0, sum(each["executing"] for each in workers) - on_workers)
    queues = _queues(d, leader)
    full = [each for each in queues or () if each.get("full_at")]
    lines = {
        "tasks": f"{running} running, {_queued(queues, on_workers)}, {_failed(d, leader)}",
        # An `async def` task takes a slot but no thread, so free threads would mislead beside a full queue.
        "workers": _free_slots(workers, with_slots=all(each.get("concurrency") for each in full)),
    }
    if parked := leader.parked:
        lines["parked"] = f"{parked:,} workflow{'s' * (parked != 1)}: dida runs --phase parked"
    if full:
        lines["limit"] = "; ".join(map(_limit_text, full))
    return lines


def _queues(d: Client, leader: SchedulerStatus) -> Sequence[Fields] | None:
    if leader.leading is None:  # before the first election there are no durable runs, and the question would start one
        return []
    try:
        return list(d.ask(leader.url, ListQueues(deadline=TIMEOUT)).object["queues"])
    except DidaError:
        return None


def _limit_text(queue: Fields) -> str:
    limit = queue["full_at"]
    cause = "its concurrency" if queue.get("concurrency") else "one per thread, async tasks included"
    return f"queue {queue['name']} is full, at {limit} task{'s' * (limit != 1)} at once ({cause})"


def _queued(queues: Sequence[Fields] | None, on_workers: int) -> str:
    if queues is None:
        return "? queued"
    due = sum(each.get("due", each["queued"]) for each in queues)
    scheduled = sum(each.get("scheduled", 0) for each in queues)
    # Plain runs wait only on workers. Durable ones that wait there are also due, so a sum would count them twice.
    return f"{max(due, on_workers)} queued" + (f", {scheduled} scheduled" if scheduled else "")


def _failed(d: Client, leader: SchedulerStatus) -> str:
    count = "?"
    with suppress(DidaError):
        found = d.ask(leader.url, ListFailures(age=FAILURE_HOURS * 3600, brief=True, deadline=TIMEOUT)).object
        bound = "at least " if found["total"] > len(found["failures"]) else ""
        count = f"{bound}{sum(cause['count'] for cause in found['failures'])}"
    return f"{count} failed in the last {FAILURE_HOURS} hours"


def _free_slots(workers: Sequence[Fields], with_slots: bool = True) -> str:
    ready = [each for each in workers if each["reachable"] and not each["leaving"]]
    if not ready:
        return "none ready"
    text = f"{len(ready)} ready" if len(ready) == len(workers) else f"{len(ready)} of {len(workers)} ready"
    if not with_slots or not (measured := [each for each in ready if each.get("threads")]):
        return text
    processes, threads = (sum(each[kind]["free"] for each in measured) for kind in ("processes", "threads"))
    slots = f"{processes} process{'es' * (processes != 1)} and {threads} thread{'s' * (threads != 1)}"
    return f"{text}, with {'at least ' if len(measured) < len(ready) else ''}{slots} free"


def _backup(machines: Sequence[PcsStatus]) -> str:
    """Return the summary line about scheduled backups.

    No node reports the time of the last backup, so it is read from the project directory, where a server's supervisor
    records it.
    """
    scheduled = [node for node in machines if node.backup_to]
    if not scheduled:
        return "none scheduled"
    for node in scheduled:
        with suppress(OSError, DidaError):  # the project may belong to another user
            if text := _recorded_backup(Path(node.project), node.backup_to):
                return text
    return f"to {scheduled[0].backup_to}; run dida status on a server for the time of the last one"


def _recorded_backup(project: Path, to: str) -> str:
    """Describe a project's last backup to the destination `to`, as recorded in its directory.

    Return an empty string unless the project is running on this machine and backs up there.
    """
    folder = StateFolder.of_project(project).path
    if running_pid(folder) is None:
        return ""
    from dida.machine.pcs.backups import schedule_state
    from dida.supervisor.backup.summary import age

    state = schedule_state(folder)
    if state is None or state.to != to:
        return ""
    if state.newest is not None:
        return f"{age(state.newest)}, to {to}"
    return f"to {to}; see dida backup list {to}" if state.has_backups else f"none yet, to {to}"
