"""Runs an application's custom worker bootsteps, if the timer is the only part of Celery's worker that they require."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery.utils.imports import qualname, symbol_by_name
from celery.worker.components import Timer as TimerStep
from kombu.asynchronous.timer import Timer

_log = logging.getLogger("celery.bootsteps")


def sort_steps(app: Any) -> tuple[list[Any], list[str]]:
    """Return the classes of the bootsteps that DIDA can run, in dependency order, and the names of the others."""
    runnable: list[Any] = []

    def add(step: Any, dependents: tuple[Any, ...]) -> bool:
        try:
            kind = symbol_by_name(step)
        except (ImportError, AttributeError, ValueError):
            return False
        if kind is TimerStep or kind in runnable:
            return True
        if kind in dependents or kind.__module__.startswith("celery."):
            return False
        if not all(add(each, (*dependents, kind)) for each in kind.requires):
            return False
        runnable.append(kind)
        return True

    others = [step for step in sorted(app.steps["worker"], key=name_of) if not add(step, ())]
    return runnable, sorted(map(name_of, [*others, *app.steps["consumer"]]))


def name_of(step: Any) -> str:
    """Return the name of a step, which is given as a class or by its name."""
    return step if isinstance(step, str) else str(qualname(step))


class Bootsteps:
    """Creates, starts and stops an application's bootsteps, and logs their exceptions instead of raising them.

    `worker` is passed to the steps as their parent.
    """

    def __init__(self, worker: Any) -> None:
        self.timer = Timer()
        self.included: list[Any] = []
        """The steps that must be started and stopped. They add themselves to their parent's `steps`."""
        self._worker = worker
        self._all: list[Any] = []
        """Strong references to all steps, because signals hold their receivers only weakly."""
        self._started: list[Any] = []

    def create(self) -> None:
        """Instantiate the bootsteps, and call their `include` methods.

        Every process must do this, since many bootsteps exist only to connect signal receivers.
        """
        for kind in sort_steps(self._worker.app)[0]:
            with _logging_errors(kind):
                self._all.append(kind(self._worker))
        for step in self._all:
            with _logging_errors(type(step)):
                step.include(self._worker)

    def start(self) -> None:
        """Start the bootsteps. Only the main process starts and stops them, and fires their timers."""
        for step in self.included:
            with _logging_errors(type(step)):
                step.start(self._worker)
                self._started.append(step)

    def fire_timers(self) -> None:
        """Run the timer callbacks that are due."""
        entries = iter(self.timer)
        for _ in range(len(self.timer)):
            _, entry = next(entries)
            if entry is None:
                break
            self.timer.apply_entry(entry)

    def stop(self) -> None:
        """Stop the steps that have started, the last one first."""
        self.timer.clear()
        while self._started:
            step = self._started.pop()
            with _logging_errors(type(step)):
                step.close(self._worker)
                step.stop(self._worker)


@contextmanager
def _logging_errors(kind: Any) -> Iterator[None]:
    try:
        yield
    except Exception:  # noqa: BLE001 - it is the application's code
        _log.exception("the bootstep %s has failed", name_of(kind))
