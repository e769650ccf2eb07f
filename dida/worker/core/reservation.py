"""The work that a reserved worker accepts.

The leader sends it nothing else, but another worker's handoff may. The refusal is transient,
so that they try another worker.
"""

from __future__ import annotations

from attrs import frozen
from msgspec.structs import replace

from dida.protocols.wire.chains import Execute
from dida.protocols.wire.exemptions import is_exempt


@frozen
class Reservation:
    """The queues to which a worker is restricted. With no `queues`, it accepts all work."""

    queues: tuple[str, ...] = ()

    def refusal(self, queue: str) -> str:
        """Return why the worker refuses work from a queue, or "" if it accepts it. For a plain run, `queue` is ""."""
        if not self.queues or queue in self.queues:
            return ""
        return f"is reserved for {', '.join(self.queues)}"

    def refusal_of_step(self, request: Execute) -> str:
        """Return why the worker refuses a step, or "" if it accepts it."""
        if is_exempt(request.assignment.operator, request.call):
            return ""
        return self.refusal(request.durable_step.queue if request.durable_step else "")

    def without_foreign_turn(self, request: Execute) -> Execute:
        """Return the request without any workflow code that this worker may not run.

        A request can ask the worker to resume the calling workflow after the step. That part is removed if the worker
        refuses the workflow's queue. The leader then resumes the workflow elsewhere.
        """
        durable_step = request.durable_step
        if durable_step is None or durable_step.turn is None or not self.refusal(durable_step.turn.queue):
            return request
        return replace(request, durable_step=replace(durable_step, turn=None))
