"""The context variables that an attempt passes on to the threads that work for it.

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
    """Tells whether an attempt has ended."""

    is_closed: bool
    is_interrupted: bool
    """True once its outcome no longer counts, although its thread may go on."""


current_attempt: ContextVar[Lifetime | None] = ContextVar("current_attempt", default=None)
_inherited: ContextVar[Inheritance | None] = ContextVar("inherited", default=None)
_variables: list[StepVariable[Any]] = []


class StepVariable(Generic[T]):
    """Works like a `ContextVar`. Where it has not been set, it has the value that the thread has inherited."""

    def __init__(self, name: str, default: T) -> None:
        self._own: ContextVar[T] = ContextVar(name)
        self.default = default
        self.set = self._own.set
        self.reset = self._own.reset
        _variables.append(self)

    def get(self, default: None = None) -> T:
        """Return the current value, or else the default that the variable was made with."""
        inherited = _inherited.get()
        if inherited is None or inherited.attempt.is_closed:
            return self._own.get(self.default)
        passed_on: T = inherited.values.get(self, self.default)
        return self._own.get(passed_on)

    def get_own(self) -> T:
        """Return the value that was set in this context. An inherited one does not count."""
        return self._own.get(self.default)


class Inheritance(NamedTuple):
    """The values that an attempt had when it gave work to another thread."""

    attempt: Lifetime
    values: Mapping[StepVariable[Any], Any]

    @staticmethod
    def capture() -> Inheritance | None:
        """Return what the caller passes on, or None if it works for no running attempt."""
        attempt = current_attempt.get()
        if attempt is None or attempt.is_closed:
            return None
        return Inheritance(attempt, {variable: variable.get() for variable in _variables})

    def call(self, function: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
        """Call a function with these values."""
        inherited, attempt = _inherited.set(self), current_attempt.set(self.attempt)
        try:
            return function(*args, **kwargs)
        finally:
            current_attempt.reset(attempt)
            _inherited.reset(inherited)
