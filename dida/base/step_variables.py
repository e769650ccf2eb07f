"""Context variables that an attempt to run a step passes on to the threads that it starts or submits work to.

Python gives a new thread an empty context. A copy of the whole context would also hand it the application's variables,
such as a database session, and would outlive the attempt. So a thread gets only these, and only while the attempt
lasts. `dida.worker.runner.own_threads` applies that to new threads and to the calls of thread pools.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

T = TypeVar("T")
R = TypeVar("R")


class Lifetime(Protocol):
    """The state of an attempt at a step: whether it has finished or been interrupted."""

    is_closed: bool
    is_interrupted: bool
    """True once the attempt's outcome no longer counts, although its thread may still be running."""


current_attempt: ContextVar[Lifetime | None] = ContextVar("current_attempt", default=None)
_inherited: ContextVar[Inheritance | None] = ContextVar("inherited", default=None)
_variables: list[StepVariable[Any]] = []


class StepVariable(Generic[T]):
    """A `ContextVar` whose value passes from a running step to the threads that work for the step.

    A value that a thread sets itself takes precedence. The inherited value applies only until the step's attempt ends.
    """

    def __init__(self, name: str, default: T) -> None:
        self._own: ContextVar[T] = ContextVar(name)
        self.default = default
        self.set = self._own.set
        self.reset = self._own.reset
        _variables.append(self)

    def get(self, default: None = None) -> T:
        """Return the value set in this context, or else the inherited value, or else the constructor's default."""
        inherited = _inherited.get()
        if inherited is None or inherited.attempt.is_closed:
            return self._own.get(self.default)
        passed_on: T = inherited.values.get(self, self.default)
        return self._own.get(passed_on)

    def get_own(self) -> T:
        """Return the value that was set in this context. An inherited one does not count."""
        return self._own.get(self.default)


class Inheritance(NamedTuple):
    """A snapshot of an attempt's step variables, taken when it hands work to another thread."""

    attempt: Lifetime
    values: Mapping[StepVariable[Any], Any]

    @staticmethod
    def capture() -> Inheritance | None:
        """Take a snapshot of the current step variables, or return None if the caller is not in a running attempt."""
        attempt = current_attempt.get()
        if attempt is None or attempt.is_closed:
            return None
        return Inheritance(attempt, {variable: variable.get() for variable in _variables})

    def call(self, function: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
        """Call a function so that it inherits the snapshot's values."""
        inherited, attempt = _inherited.set(self), current_attempt.set(self.attempt)
        try:
            return function(*args, **kwargs)
        finally:
            current_attempt.reset(attempt)
            _inherited.reset(inherited)
