"""What every place that executes an operator is told about the attempt."""

from __future__ import annotations

from msgspec import Struct

from dida.chains.messages import Execute
from dida.chains.worker.budget import Budget
from dida.functions.link import StepLink
from dida.runner.policy import ExecutionPolicy
from dida.runner.printing import Printed
from dida.worker.server.run_storage import RunStorage


class StepAttempt(Struct, frozen=True):
    """One call of an operator."""

    request: Execute
    policy: ExecutionPolicy
    storage: RunStorage
    limit: float
    """Its timeout, in seconds."""
    budget: Budget
    link: StepLink
    printed: Printed

    @property
    def seconds(self) -> float:
        """The timeout after any wait for a thread or a process, which a fixed deadline includes."""
        return self.limit if self.budget.exempt else min(self.limit, self.budget.granted)
