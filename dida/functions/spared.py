"""Says whether the running code belongs to a run that the rules of ledger format 8 spare."""

from __future__ import annotations

from dida.base.step_variables import StepVariable

is_spared: StepVariable[bool] = StepVariable("is_spared", False)
"""True in a step or a workflow whose run was accepted before ledger format 8 (see `Job.rules`)."""
