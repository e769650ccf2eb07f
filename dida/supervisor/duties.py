"""Repeats the periodic duties of a machine, and keeps track of those that fail.

A duty does one round of its work in `run_once`, and raises an error if it cannot. It never sleeps, retries or starts a
thread of its own. The loop here does that for all of them, in one thread per duty, so that a long backup or a silent
server delays nothing else. An error that lasts becomes a problem, which makes the system's status `degraded`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from threading import Event, Lock, Thread

from attrs import Factory, define

from dida.errors import DidaError, plain
from dida.process.clock import monotonic, time_of_day
from dida.supervisor.reporter import Reporter


class Duty(ABC):
    """A task that the supervisor repeats while the machine runs."""

    name: str
    """A unique phrase for what the duty does, such as "renew its certificates". It follows "cannot" in the status."""
    advice = "correct that, and it is tried again"
    """The remedy that the status shows after the duty's error."""
    interval = 1.0
    """The seconds between the end of one round and the start of the next."""
    grace = 5.0
    """The seconds for which the duty may keep failing before the status reports it."""
    timeout = 120.0
    """The seconds after which the status reports an unfinished round as stuck."""
    is_finished = False
    """True once the duty has nothing left to do. It is then removed."""
    serves_steps = False
    """True if running steps depend on the duty, so that it continues while the machine's workers drain."""

    @abstractmethod
    def run_once(self, now: float) -> None:
        """Do one round. `now` is in seconds since 1970. A round that returns clears the duty's error."""

    def problems(self) -> Sequence[str]:
        """Return further reasons for a degraded status, each with its remedy. Another thread calls this."""
        return ()


@define
class DutyState:
    """What is known about the rounds of one duty. The times are monotonic."""

    duty: Duty
    running_since: float | None = None
    failing_since: float | None = None
    lasting_error: str = ""
    cancelled: Event = Factory(Event)


class Duties:
    """Runs the duties of one machine, each in its own thread. It is thread-safe."""

    def __init__(self, machine: str, reporter: Reporter, clock: Callable[[], float] = monotonic) -> None:
        self._machine = machine
        self._reporter = reporter
        self._clock = clock
        self._states: dict[str, DutyState] = {}
        self._lock = Lock()
        self._is_started = False

    def add(self, duty: Duty) -> None:
        """Add a duty in place of any with the same name. After `start`, its first round begins at once."""
        state = DutyState(duty)
        with self._lock:
            if duty.name in self._states:
                self._states[duty.name].cancelled.set()
            self._states[duty.name] = state
            if self._is_started:
                self._start_thread(state)

    def start(self) -> None:
        """Repeat the duties in the background."""
        with self._lock:
            if not self._is_started:
                self._is_started = True
                for state in self._states.values():
                    self._start_thread(state)

    def wind_down(self) -> None:
        """Stop repeating the duties, except those that the workers' running steps depend on."""
        with self._lock:
            for state in self._states.values():
                if not state.duty.serves_steps:
                    state.cancelled.set()

    def stop(self) -> None:
        """Stop repeating all duties. A duty that is running now is not awaited, and ends with the process."""
        with self._lock:
            self._is_started = False
            for state in self._states.values():
                state.cancelled.set()

    def run_once(self, now: float) -> None:
        """Run one round of every duty in the calling thread, instead of `start`."""
        for state in self._snapshot():
            self._run(state, now)

    def problems(self) -> list[str]:
        """Return a sentence for each duty that keeps failing or is stuck."""
        found: list[str] = []
        for state in self._snapshot():
            duty, began = state.duty, state.running_since
            if began is not None and self._clock() - began > duty.timeout:
                what = f"{self._machine} has been trying to {duty.name} for more than {duty.timeout:g} s"
                found.append(f"{what}: check its disks and network, or run dida down and dida up there")
            elif error := state.lasting_error:
                found.append(error)
            found += duty.problems()
        return found

    def _snapshot(self) -> list[DutyState]:
        with self._lock:
            return list(self._states.values())

    def _start_thread(self, state: DutyState) -> None:
        Thread(target=self._repeat, args=(state,), name=state.duty.name, daemon=True).start()

    def _repeat(self, state: DutyState) -> None:
        while not state.cancelled.is_set():
            self._run(state, time_of_day())
            state.cancelled.wait(state.duty.interval)

    def _run(self, state: DutyState, now: float) -> None:
        state.running_since = self._clock()
        try:
            state.duty.run_once(now)
        except Exception as error:  # noqa: BLE001 - it goes into the status, and the duty is tried again
            self._on_failure(state, error)
        else:
            self._on_success(state)
        state.running_since = None

    def _on_failure(self, state: DutyState, error: Exception) -> None:
        duty, now = state.duty, self._clock()
        if state.failing_since is None:
            state.failing_since = now
        if now - state.failing_since < duty.grace or state.cancelled.is_set():
            return
        text = f"{self._machine} cannot {duty.name} ({describe(error)}): {duty.advice}"
        if not state.lasting_error:
            self._reporter.warn(text)
        state.lasting_error = text

    def _on_success(self, state: DutyState) -> None:
        duty = state.duty
        if state.lasting_error:
            self._reporter.say(f"cleared  {self._machine} no longer fails to {duty.name}")
        state.failing_since = None
        state.lasting_error = ""
        if duty.is_finished:
            state.cancelled.set()
            with self._lock:
                if self._states.get(duty.name) is state:
                    del self._states[duty.name]


def describe(error: Exception) -> str:
    """Return an error as part of a sentence."""
    if isinstance(error, DidaError):
        return plain(error)
    return str(error) if isinstance(error, OSError) else repr(error)
