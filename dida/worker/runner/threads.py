"""Runs blocking calls in a bounded thread pool, with timeouts, and returns their results as Deferreds.

A thread cannot be stopped. If its call is given up, it is replaced, up to a limit, and counts as stuck until the call
returns. They are daemon threads, so a stuck one does not keep the process alive.
`dida.client.storage.blocking.blocking` is the other direction.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from threading import Thread
from typing import Any, TypeVar

from attrs import define, field, frozen
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from dida.process.deadlines import Deadline, Deadlines
from dida.process.shortage import Lacking
from dida.protocols.wire.exemptions import SENDING_THREADS
from dida.worker.core.budget import Budget, Timeout
from dida.worker.runner.unpatched import SimpleQueue

_T = TypeVar("_T")
_URGENT, _BORROWER, _ORDINARY = range(3)
_rank_of = attrgetter("rank")


@frozen
class TimedOut:
    """The result of a call that took too long. `begun` is False if it was still waiting for a thread."""

    begun: bool


@define(eq=False)
class Task:
    """A call that waits for a thread, is executed, or has ended."""

    call: Callable[[], Any]
    limit: float
    """Time-out for the call, in seconds."""
    ends: float
    """The time by which the call must have finished, including its wait for a thread. A `budget` may extend it."""
    budget: Budget | None = None
    """The time budget of the step's run.

    If the run has the default deadline (`flexible`), a queued call times out only when no thread can become free.
    """
    remote: bool = False
    """True if the call returns a Deferred for work in a thread of another process."""
    extension: Callable[[], float] | None = None
    """Called when a running call's time is up. It returns how many more seconds the call gets, but not past `ends`."""
    timeout: Timeout | None = None
    """The timeout of the step's attempt. It is set when a call with a `budget` starts."""
    deadline: Deadline | None = None
    result: Deferred[Any] = field(init=False)
    started: bool = False
    given_up: bool = False
    ended: bool = False

    @property
    def rank(self) -> int:
        """The call's priority in the queue. Lower ranks start first.

        Steps that send periodic tasks come first. Next are steps that may borrow the slot of a waiting step.
        """
        if self.budget is None:
            return _ORDINARY
        if self.budget.is_urgent:
            return _URGENT
        return _BORROWER if self.budget.is_borrower else _ORDINARY


class Threads:
    """A thread pool that normally runs `size` calls at a time, and queues the others.

    Use it only on the reactor's thread. Calls with priority may get extra threads.

    A thread switch costs more than a short call, so the pool avoids switches. A thread that finishes a call takes the
    next call itself. The reactor is woken only once for a whole batch of results.

    If more calls are ready when a thread takes one, it wakes another thread. So no ready call waits behind a slow one.
    """

    def __init__(
        self, reactor: Any, size: int, start_thread: Callable[[Thread], None] = Thread.start, spare: int | None = None
    ) -> None:
        """Create an empty pool.

        A thread that is stuck in an abandoned call is replaced. `spare` limits these replacements, and defaults to
        `size`.
        """
        self.size = size
        self.spare = size if spare is None else spare
        self.start_thread = start_thread
        self.stuck = 0
        self._reactor = reactor
        self._deadlines = Deadlines(reactor)
        self._waiting: deque[Task] = deque()
        self._ready: deque[Task] = deque()
        """The calls that were dispatched, and that no thread has picked up yet."""
        self._wake: SimpleQueue[bool] = SimpleQueue()
        """Wakes idle threads. A thread that gets True checks for calls, and one that gets False exits."""
        self._done: deque[tuple[Task, Any]] = deque()
        self._is_collect_scheduled = False
        """True if the reactor is about to collect the results."""
        self._threads = 0
        self._busy = 0
        self._running: set[Task] = set()
        self._remote = 0
        """How many of the busy threads are in other processes."""
        self._dispatching = False
        self._stopped = False

    @property
    def busy(self) -> int:
        """The number of threads that are in a call, including stuck ones."""
        return self._busy

    @property
    def free(self) -> int:
        """The number of further calls that could start now."""
        return max(0, self.size + min(self.stuck, self.spare) - self._busy)

    @property
    def waiting(self) -> int:
        """The number of calls that have no thread yet."""
        return len(self._waiting)

    def run(
        self,
        call: Callable[[], Any],
        limit: float,
        left: float,
        budget: Budget | None = None,
        remote: bool = False,
        extension: Callable[[], float] | None = None,
    ) -> Deferred[Any]:
        """Run `call` in a thread, and return a Deferred for its result.

        The result is TimedOut if the call takes over `limit` seconds, or has not finished `left` seconds from now.
        Cancelling the Deferred gives the call up. `Task` explains the other arguments, which can extend these limits.
        """
        task = Task(call, limit, self._reactor.seconds() + left, budget, remote, extension)
        task.result = Deferred(lambda cancelled: self._give_up(task))
        if task.rank == _ORDINARY:
            self._waiting.append(task)
        else:
            insort(self._waiting, task, key=_rank_of)
        self._dispatch()
        if not (task.started or task.ended):
            if budget is not None:
                budget.set_queued(True, self._reactor.seconds())
            task.deadline = self._deadlines.add(left, lambda: self._too_late(task))
        return task.result

    def is_running(self, call: Callable[[], Any]) -> bool:
        """Return True while a thread is executing this call, even if the call was given up."""
        return any(task.call is call for task in self._running)

    def admit_borrowers(self) -> None:
        """Sort the queued calls by priority again, and start those that now have room.

        Call this when a step has been lent a slot, or has begun to wait for another run.
        """
        self._waiting = deque(sorted(self._waiting, key=_rank_of))
        self._dispatch()

    def stop(self) -> None:
        """Let idle threads end."""
        self._stopped = True
        for _ in range(self._threads):
            self._wake.put(False)

    def _too_late(self, task: Task) -> None:
        if not task.started and task.budget is not None and task.budget.flexible and self._busy > self.stuck:
            task.deadline = self._deadlines.add(max(1.0, task.budget.granted), partial(self._too_late, task))
            return
        if task.started and (more := self._extension(task)) > 0:
            task.deadline = self._deadlines.add(more, partial(self._too_late, task))
            return
        self._give_up(task)
        task.result.callback(TimedOut(task.started))

    def _extension(self, task: Task) -> float:
        now: float = self._reactor.seconds()
        if task.extension is not None:
            return min(task.extension(), task.ends - now)
        return 0.0 if task.timeout is None else task.timeout.extension(now)

    def _give_up(self, task: Task) -> None:
        """Abandon a call. A queued one is removed, and the thread of a running one counts as stuck."""
        self._cancel_deadline(task)
        task.given_up = True
        if task.ended:
            return
        if task.started:
            self.stuck += 1
            self._dispatch()
        elif task in self._waiting:
            self._waiting.remove(task)

    def _cancel_deadline(self, task: Task) -> None:
        if task.deadline is not None:
            self._deadlines.cancel(task.deadline)
            task.deadline = None

    def _dispatch(self) -> None:
        before, self._dispatching = self._dispatching, True
        try:
            self._start_waiting()
        finally:
            self._dispatching = before

    def _start_waiting(self) -> None:
        room = self.size + min(self.stuck, self.spare)
        while self._waiting and not self._stopped:
            if self._busy >= room and self._busy >= room + self._extra_room(self._waiting[0]):
                return
            task = self._waiting.popleft()
            now = self._reactor.seconds()
            limit = task.limit if task.budget is not None and task.budget.flexible else min(task.limit, task.ends - now)
            if limit <= 0 and task.deadline is not None:
                continue  # its timer is about to fire
            if not task.remote and self._busy - self._remote == self._threads and not self._add_thread():
                if self._busy:
                    self._waiting.appendleft(task)  # for the next thread that is free
                    return
                self._cancel_deadline(task)
                task.ended = True
                task.result.errback(Failure(Lacking("threads (ulimit -u)")))
                continue
            self._busy += 1
            task.started = True
            self._running.add(task)
            if task.budget is not None:
                if task.budget.queued:
                    task.budget.set_queued(False, now)
                task.timeout = Timeout(task.budget, limit, now)
            self._cancel_deadline(task)
            task.deadline = self._deadlines.add(limit, partial(self._too_late, task))
            if task.remote:
                self._remote += 1
                task.call().addBoth(self._returned, task)
                continue
            self._ready.append(task)
            if len(self._ready) == 1:
                self._wake.put(True)

    def _extra_room(self, task: Task) -> int:
        """Return how many threads beyond the pool's limit this call may use. An ordinary call gets none.

        A call with priority gets one for each step that is idle because it waits for other runs. A step that sends a
        periodic task gets SENDING_THREADS more.
        """
        if task.rank == _ORDINARY:
            return 0
        now = self._reactor.seconds()
        budgets = (each.budget for each in self._running if each.budget is not None and not each.given_up)
        idle = sum(budget.run_wait(now) is not None for budget in budgets)
        return idle + SENDING_THREADS if task.rank == _URGENT else idle

    def _returned(self, result: Any, task: Task) -> None:
        self._remote -= 1
        self._done.append((task, result))
        if not self._dispatching:
            self._collect()
        elif not self._is_collect_scheduled:  # a long line of calls that fail at once would recurse
            self._is_collect_scheduled = True
            self._reactor.callLater(0, self._collect)

    def _add_thread(self) -> bool:
        """Start a thread; return False if the machine refuses."""
        try:
            self.start_thread(Thread(target=self._work, name=f"operators-{self._threads + 1}", daemon=True))
        except (RuntimeError, MemoryError):
            return False
        self._threads += 1
        return True

    def _work(self) -> None:
        """Execute calls until the pool is stopped. This is each thread's main loop."""
        while self._wake.get():
            while self._ready:
                try:
                    task = self._ready.popleft()
                except IndexError:  # another thread has taken it
                    break
                if self._ready:
                    self._wake.put(True)
                result = None
                try:
                    if not task.given_up:
                        result = task.call()
                except BaseException:  # noqa: BLE001 - SystemExit, too, must not end the thread in silence
                    result = Failure()
                self._done.append((task, result))
                del task, result  # an idle thread must not hold large values
                if not self._is_collect_scheduled:
                    self._is_collect_scheduled = True
                    self._reactor.callFromThread(self._collect)

    def _collect(self) -> None:
        """Collect the results, and start the next calls."""
        self._is_collect_scheduled = False
        done = []
        while self._done:
            done.append(self._done.popleft())
        for task, _ in done:
            self._busy -= 1
            self._running.remove(task)
            self.stuck -= task.given_up
            task.ended = True
            self._cancel_deadline(task)
        self._dispatch()
        for task, result in done:
            if not task.given_up:
                task.result.callback(result)


def within(
    deadlines: Deadlines, work: Deferred[Any], seconds: float, extension: Callable[[], float] | None = None
) -> Deferred[Any]:
    """Return the result of some work, or TimedOut. The work itself is never cancelled, and a late result is dropped.

    `extension` is asked whenever the time is up, and returns how many more seconds the work gets.
    """
    race = _Race(deadlines, seconds, extension)
    work.addBoth(race.on_done)
    return race.result


class _Race:
    """Fires `result` with the outcome of some work, or with TimedOut if its timer expires first."""

    def __init__(self, deadlines: Deadlines, seconds: float, extension: Callable[[], float] | None) -> None:
        self.result: Deferred[Any] = Deferred(self._stop_timer)
        self._deadlines = deadlines
        self._extension = extension
        self._deadline = deadlines.add(seconds, self._on_time_up)

    def on_done(self, outcome: Any) -> None:
        if not self.result.called:
            self._stop_timer()
            self.result.callback(outcome)

    def _stop_timer(self, cancelled: object = None) -> None:
        self._deadlines.cancel(self._deadline)

    def _on_time_up(self) -> None:
        if self._extension is not None and (more := self._extension()) > 0:
            self._deadline = self._deadlines.add(more, self._on_time_up)
        elif not self.result.called:
            self.result.callback(TimedOut(True))
