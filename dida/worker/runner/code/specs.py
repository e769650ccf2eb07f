"""Makes and validates the spec of an operator that has been imported."""

from __future__ import annotations

from msgspec.structs import replace

from dida.functions.definition import Definition, Target, name_of
from dida.functions.texts import bounded
from dida.protocols.wire.specs import NO_OPTIONS, TaskSpec
from dida.worker.core.effects import StepFailed
from dida.worker.runner.policy import DEFAULT_TIMEOUT, policy_of

MAX_PROBLEM_LENGTH = 500


def spec_of(target: Target) -> TaskSpec:
    """Return the options of an operator class or function as a `TaskSpec`.

    If the options are invalid, the spec is marked incomplete and carries the error.
    """
    spec = NO_OPTIONS
    if isinstance(target, Definition):
        spec = replace(target.spec, is_sql_step=target.sql is not None)
    try:
        policy = policy_of(target, DEFAULT_TIMEOUT)
        spec = replace(spec, is_pooled=policy.isolation == "pool", engine=policy.engine)
        policy.check_combination()
    except StepFailed as problem:
        return with_problem(spec, f"{name_of(target)} {problem}")
    return spec


def with_problem(spec: TaskSpec, problem: str) -> TaskSpec:
    """Return a copy of `spec` that is marked incomplete with `problem`, so that durable runs wait for a fix."""
    return replace(spec, is_complete=False, problem=bounded(problem, MAX_PROBLEM_LENGTH))
