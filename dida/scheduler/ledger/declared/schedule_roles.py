"""What a client with the role `runner` may do to schedules."""

from __future__ import annotations

from dida.errors import BadRequest, Forbidden
from dida.protocols.wire.durable import NOT_FOR_RUNNERS, ChangeSchedule, RunSchedule
from dida.protocols.wire.live import FORMAT_9, needs_format_9
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.store.rows import Schedule


def check_runner(jobs: Jobs, schedule: Schedule | None, request: ChangeSchedule | RunSchedule) -> None:
    """Raise DidaError unless a runner may change or run a schedule. `schedule` is None if it does not exist."""
    if jobs.format < FORMAT_9:
        raise BadRequest(needs_format_9("a runner's schedule"))
    if schedule is not None and not schedule.by_runner:
        raise _forbidden(f"schedule {request.name} belongs to an admin")

    action = request.action if isinstance(request, ChangeSchedule) else "run"
    is_paused_by_admin = schedule is not None and schedule.next is None and not schedule.paused_by_runner
    if is_paused_by_admin and action in ("resume", "run", "delete"):  # after a deletion, it could be created again
        raise _forbidden(f"an admin has paused schedule {request.name}")
    if not isinstance(request, ChangeSchedule) or action != "set":
        return
    if request.declared or request.declared_by:
        raise _forbidden("a runner cannot declare a schedule")
    if schedule is None or len(request.input + request.shape) > len(schedule.spec.input + schedule.spec.shape):
        jobs.capacity.check_storage(jobs.crowded, "schedules")


def _forbidden(why: str) -> Forbidden:
    return Forbidden(f"{why}: that needs the permission admin", object={NOT_FOR_RUNNERS: True})
