"""A worker's connection to one engine, through which it submits the tasks of its steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from threading import Thread
from typing import Any

import msgspec
from attrs import define
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from dida.functions.needs import Amounts, fits, shortfall
from dida.worker.engines.engine import Engine, EngineAway, EngineRefused, Survey
from dida.worker.runner.engine.channel import Home, Task
from dida.worker.runner.threads import Threads, TimedOut

RECONNECT_PAUSE = 1.0
"""The seconds before another attempt to reach an engine."""
REFUSED_PAUSE = 10.0
"""The seconds before reconnecting to an engine whose processes cannot execute steps.

The pause is long because such a problem needs a manual fix.
"""
RESEND_PAUSE = 0.2
"""The seconds before a task that the engine has lost is sent again."""
SURVEY_INTERVAL = 2.0
"""The seconds between two polls of a connected cluster for its liveness and its workers."""
CLIENT_TIMEOUT = 60.0
"""The seconds after which a call of an engine's client counts as failed."""

_log = Logger()


@define(eq=False)
class EngineTask:
    """The state that an `EngineLink` tracks for one step."""

    needs: Amounts
    fail: Callable[[str], None]
    """Fails the step with the given reason, before it has started."""
    begun: bool = False
    held: bool = False
    """True while the task is held back from the engine, for example because no known cluster worker fits its needs."""


class EngineLink:
    """A self-reconnecting connection to one engine. Tasks that are submitted during an outage wait for it."""

    def __init__(self, reactor: Any, name: str, engine: Engine) -> None:
        self.name = name
        self.state = "not reached"
        self.running: set[str] = set()
        """The tickets of the steps that the engine is executing for this worker."""
        self.busy_until = 0.0
        """The time until which the engine may be busy with this worker's steps.

        Until then, a queued step times out only at its run's deadline.
        """
        self._reactor = reactor
        self._engine = engine
        self._threads = Threads(reactor, 1)
        self._tasks: dict[str, tuple[Task, EngineTask]] = {}
        self._look = ""
        self._capacities: Sequence[Amounts] = ()
        self._calls: set[Deferred[Any]] = set()
        """The pending calls to the engine's client."""
        self._pause: IDelayedCall | None = None
        self._connecting = False
        self._refused = False
        self._stopped = False

    def start(self, home: Home) -> None:
        """Connect; `home` tells the engine's processes where this worker is."""
        self._look = msgspec.json.encode(home).decode()
        self._reconnect()

    def submit(self, key: str, task: Task, step: EngineTask) -> None:
        """Submit a task once the engine is connected, and has a worker that fits the task's needs.

        The task fails if the engine's processes cannot execute steps, or if the engine has workers but none fits.
        """
        self._tasks[key] = task, step
        if self._refused:
            self._refuse()
        elif not self._connecting:
            self._send(key)

    def abandon(self, key: str) -> None:
        """Forget a task."""
        _, step = self._tasks.pop(key)
        self._call_in_thread(lambda: self._engine.abandon(key, step.begun)).addErrback(_logged)

    def stop(self) -> None:
        """Disconnect from the engine in the background."""
        self._stopped = True
        for call in list(self._calls):
            call.cancel()
        self._cancel_pause()
        self._threads.stop()
        Thread(target=self._engine.close, daemon=True).start()

    def _cancel_pause(self) -> None:
        if self._pause is not None and self._pause.active():
            self._pause.cancel()

    def _after(self, seconds: float, call: Callable[[], None]) -> None:
        self._cancel_pause()
        self._pause = self._reactor.callLater(seconds, call)

    def _call_in_thread(self, call: Callable[[], object]) -> Deferred[Any]:
        """Run a blocking call to the engine's client in the link's own thread."""
        result = self._threads.run(call, CLIENT_TIMEOUT, CLIENT_TIMEOUT)
        self._calls.add(result)
        return result.addBoth(self._done, result)

    def _done(self, result: Any, call: Deferred[Any]) -> Any:
        self._calls.remove(call)
        if isinstance(result, TimedOut):
            raise EngineAway(f"no reply within {CLIENT_TIMEOUT:g} s")
        return result

    def _send(self, key: str) -> None:
        if key in self._tasks and not (self._tasks[key][1].begun or self._stopped):
            task, step = self._tasks[key]
            step.held = not self._fits(step)
            if step.held:
                return
            over = partial(self._reactor.callFromThread, self._on_task_failed_or_lost)
            self._call_in_thread(
                lambda: self._engine.submit(key, msgspec.json.encode(task).decode(), over, step.needs)
            ).addErrback(self._on_submit_failed)

    def _fits(self, step: EngineTask) -> bool:
        return not step.needs or any(fits(step.needs, each) for each in self._capacities)

    def _survey(self) -> None:
        self._call_in_thread(self._engine.survey).addCallbacks(self._surveyed, self._on_survey_failed)

    def _surveyed(self, survey: Survey) -> None:
        if self._connecting:
            return
        self._after(SURVEY_INTERVAL, self._survey)
        self._capacities = survey.capacities
        caveat = survey.mismatch or ("" if survey.capacities else "the cluster has no workers")
        self._set_state(f"connected, but {caveat}" if caveat else "connected", False)
        for key, (_, step) in list(self._tasks.items()):
            if self._capacities and not (step.begun or self._fits(step)):
                lack = shortfall(step.needs, self._capacities)
                step.fail(f"was not executed: no {self.name} worker has {lack}: add one, or ask for less")
            elif step.held:
                self._send(key)

    def _on_survey_failed(self, failure: Failure) -> None:
        if self._connecting or self._stopped:
            return
        self._set_state(failure.getErrorMessage(), False)
        if any(step.begun for _, step in self._tasks.values()):  # Ray ends the tasks of a client that disconnects
            self._after(SURVEY_INTERVAL, self._survey)
            for key in [key for key, (_, step) in self._tasks.items() if step.held]:
                self._send(key)
        else:
            self._reconnect()

    def _on_submit_failed(self, failure: Failure) -> None:
        if not failure.check(EngineAway):
            _logged(failure)
        elif not self._connecting:
            self._set_state(failure.getErrorMessage(), False)
            self._reconnect()

    def _on_task_failed_or_lost(self, key: str, problem: str) -> None:
        """Handle the engine's report that a task has failed, or was lost if `problem` is empty.

        A failed task fails its step, and a lost task is resent later. The report is ignored if a process has already
        started the step.
        """
        if key not in self._tasks:
            return
        _, step = self._tasks[key]
        if step.begun:
            return  # its connection tells how it ends
        if problem:
            step.fail(f"was not executed by {self.name}: {problem}")
        elif not (self._connecting or self._stopped):
            step.held = True  # the survey sends it again, or finds that the connection is lost too
            self._after(RESEND_PAUSE, self._survey)

    def _reconnect(self) -> None:
        """Connect, retrying until that succeeds, and then submit all tasks that have not started."""
        if not (self._connecting or self._stopped):
            self._connecting = True
            self._cancel_pause()
            self._connect()

    def _connect(self) -> None:
        def connect() -> Survey:
            self._engine.connect(self._look)
            return self._engine.survey()

        self._call_in_thread(connect).addCallbacks(self._connected, self._failed)

    def _connected(self, survey: Survey) -> None:
        self._connecting = False
        for _, step in self._tasks.values():
            step.held = True
        self._surveyed(survey)

    def _failed(self, failure: Failure) -> None:
        if failure.check(CancelledError):
            return
        self._set_state(" ".join(failure.getErrorMessage().split()), failure.check(EngineRefused) is not None)
        self._after(REFUSED_PAUSE if self._refused else RECONNECT_PAUSE, self._connect)

    def _set_state(self, state: str, refused: bool) -> None:
        if state != self.state:
            self.state = state
            log = _log.info if state == "connected" else _log.warn
            log("engine {name}: {state}", name=self.name, state=state)
        self._refused = refused
        if refused:
            self._refuse()

    def _refuse(self) -> None:
        for _, step in list(self._tasks.values()):
            if not step.begun:
                step.fail(f"was not executed: {self.state}")


def _logged(failure: Failure) -> None:
    if not failure.check(CancelledError):
        _log.failure("the client of an engine has failed", failure)
