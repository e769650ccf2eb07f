"""Says whether the running code belongs to work that the rules of a later ledger format spare."""

from __future__ import annotations

from threading import Event

from dida.base.step_variables import StepVariable

is_spared: StepVariable[bool] = StepVariable("is_spared", False)
"""True in a step or a workflow whose run was accepted before ledger format 8 (see `Job.rules`)."""
predates_format_9: StepVariable[bool] = StepVariable("predates_format_9", False)
"""True in one whose run was accepted before ledger format 9. It must write records as its earlier attempts did."""
runs_old_deployment = Event()
"""Is set in a process that runs a deployment from before ledger format 9."""


def has_format_9_refusals() -> bool:
    """Return False if the run or its deployed code is from before ledger format 9, and so must finish as it is."""
    return not (predates_format_9.get() or runs_old_deployment.is_set())
