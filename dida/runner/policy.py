"""What an operator's class defines about its execution. It is all that a worker needs to know of the class."""

from __future__ import annotations

import inspect
from typing import Any

from attrs import frozen

from dida.chains.texts import shown
from dida.chains.worker.effects import MAX_PAUSE, StepFailed
from dida.functions.definition import FunctionOperator, is_final
from dida.functions.needs import Needs
from dida.interfaces import ENGINES

MAX_RETRIES = 1000
DEFAULT_TIMEOUT = 30.0
"""The default of --operator-timeout, in seconds."""


@frozen
class ExecutionPolicy:
    """What a class defines about its execution."""

    timeout: float
    """Time-out for one execution, in seconds."""
    own: bool = False
    """True if the class defines the time-out."""
    retries: int = 0
    """The most retries after failures."""
    backoff: float = 0.0
    """Pause before the first retry, in seconds; it doubles with each retry."""
    loop: str = ""
    """`asyncio`: it is executed on an asyncio loop."""
    isolation: str = "thread"
    """`process`: it is executed in a separate process."""
    engine: str = ""
    """The engine that executes it, in place of the worker."""
    pass_env: tuple[str, ...] = ()
    """The secret environment variables that its separate process gets."""
    needs: dict[str, float] | None = None
    """The amounts that it asks of its engine."""
    asynchronous: bool = False
    """True if `process_record` is a coroutine function."""
    max_backoff: float | None = None
    """Of a function, whose pauses also have jitter; None for a class."""
    final_timeout: bool = False
    """True if a timeout is not retried."""
    module: tuple[str, ...] = ()
    """Its module within an operators folder, if a runner has found it there."""
    label: str = ""
    """The label that its worker must have."""
    may_run_ahead: bool = False
    """True for an atomic inline step."""

    @property
    def declared(self) -> bool:
        """True if the class, or a raised --operator-timeout, sets limits that a default deadline must allow for."""
        return self.own or self.retries > 0 or self.timeout > DEFAULT_TIMEOUT

    @property
    def in_thread(self) -> bool:
        """True if it takes one of the worker's --threads."""
        return not (self.asynchronous or self.engine) and self.isolation == "thread"


def policy_of(kind: type[Any], timeout: float, module: tuple[str, ...] = ()) -> ExecutionPolicy:
    """Return what a class defines about its execution: timeout, retries, backoff, isolation, loop, engine."""
    own = getattr(kind, "timeout", None)
    retries = getattr(kind, "retries", 0)
    backoff = getattr(kind, "backoff", 0.0)
    isolation = getattr(kind, "isolation", "thread")
    loop = getattr(kind, "loop", "")
    engine = getattr(kind, "engine", "")
    if own is not None and not (_is_number(own) and 0 < own <= 86_400):
        raise StepFailed(f"has timeout = {shown(own)}: give it a number of seconds, more than 0")
    if not (isinstance(retries, int) and not isinstance(retries, bool) and 0 <= retries <= MAX_RETRIES):
        raise StepFailed(f"has retries = {shown(retries)}: give it a whole number from 0 to {MAX_RETRIES}")
    if not (_is_number(backoff) and 0 <= backoff <= MAX_PAUSE):
        raise StepFailed(f"has backoff = {shown(backoff)}: give it a number of seconds from 0 to {MAX_PAUSE:g}")
    if isolation not in ("thread", "process"):
        raise StepFailed(f'has isolation = {shown(isolation)}: give it "process", or leave it out')
    if isinstance(loop, str) and loop not in ("", "asyncio"):
        raise StepFailed(f'has loop = {shown(loop)}: give it "asyncio", or leave it out')
    if isinstance(engine, str) and engine not in ("", *ENGINES):
        raise StepFailed(no_engine(engine))
    pass_env = getattr(kind, "pass_env", ())
    if not (isinstance(pass_env, list | tuple | set | frozenset) and all(isinstance(name, str) for name in pass_env)):
        raise StepFailed(f'has pass_env = {shown(pass_env)}: give it a list of variable names, such as ["API_KEY"]')
    loop = loop if isinstance(loop, str) else ""
    engine = engine if isinstance(engine, str) else ""
    limit = float(own) if own is not None else timeout
    needs = getattr(kind, "needs", None)
    needs = needs if isinstance(needs, Needs) else None  # anything else is the class's own business
    if needs and not engine:
        raise StepFailed('has needs but no engine: give it engine = "dask" or "ray"')
    return ExecutionPolicy(
        limit,
        own is not None,
        retries,
        float(backoff),
        loop,
        isolation,
        engine,
        tuple(pass_env),
        needs.amounts if needs else None,
        inspect.iscoroutinefunction(kind.process_record),
        max(0.0, kind.max_backoff) if issubclass(kind, FunctionOperator) else None,
        is_final(kind, TimeoutError()),
        module,
        kind.definition.label if issubclass(kind, FunctionOperator) else "",
        issubclass(kind, FunctionOperator) and kind.atomic and kind.definition.runs_inline,
    )


def no_engine(engine: object) -> str:
    """Return what is wrong with an engine of an unknown name."""
    return f"has engine = {shown(engine)}: give it {' or '.join(map(repr, ENGINES))}, or leave it out"


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def engine_option(engine: str) -> str:
    """Return what a worker lacks that has no such engine, and how it gets it."""
    return f"the engine {engine}: start a worker with --engine {engine}=ADDRESS"
