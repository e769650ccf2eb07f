"""Tells the worker which tasks a step is waiting for, so that they can start in its slot, even during a stop.

This wraps Celery's own methods, since the result backend may not be DIDA, and since only a result knows the earlier
tasks of its canvas. Outside a step, nothing is reported.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, wraps
from itertools import count, cycle, islice
from typing import Any

from celery.backends.asynchronous import AsyncBackendMixin
from celery.backends.base import SyncBackendMixin
from celery.result import AsyncResult, ResultSet

from dida.celery.backend import Backend
from dida.celery.client import SCHEME
from dida.functions.origin import DescribeWait, awaiting_run
from dida.process.clock import monotonic
from dida.protocols.wire.chains import MAX_AWAITED

Method = Callable[..., Any]
ALWAYS_REPORTED_TASKS = MAX_AWAITED // 2
"""How many of the earliest unfinished tasks a waiting step names in every report to its worker.

The later ones are reported in rotation.
"""
_UNFINISHED = "_dida_unfinished"
"""The name of the attribute in which a Celery result caches the unfinished tasks that it depends on.

The cache is an `_Unfinished`. It is reused when a result that directly follows this one is polled.
"""
_POLL_COUNTER = "_dida_turns"
"""The attribute that counts how often a result was polled."""

_before_group: ContextVar[Any] = ContextVar("before_group", default=None)
"""While a group's results are checked one by one, the result of the task that precedes the group.

Only the group has that result as its `parent`. The group's members have no link to it.
"""


@cache
def install() -> None:
    """Patch the Celery methods that wait for or poll a result, so that they report the awaited tasks to the worker."""
    backends: tuple[Any, ...] = SyncBackendMixin, AsyncBackendMixin, Backend
    for backend in backends:
        backend.wait_for_pending = _around_wait(backend.wait_for_pending)
        backend.iter_native = _around_iteration(backend.iter_native)
    for method in ("join", "ready", "waiting", "successful", "failed", "completed_count"):
        setattr(ResultSet, method, _around_members(getattr(ResultSet, method)))
    AsyncResult._get_task_meta = _around_poll(AsyncResult._get_task_meta)


class _Unfinished:
    """The unfinished tasks that the given Celery results depend on.

    They are reported to the worker in batches, since one report holds only a limited number of ids.
    """

    def __init__(self, results: list[Any]) -> None:
        self._tasks = deque(_tasks_of(results))
        self._later = cycle(list(self._tasks)[ALWAYS_REPORTED_TASKS:])

    def next_ids(self) -> list[str]:
        """Return the next batch of task ids to report to the worker.

        A batch has the earliest tasks, plus a rotating selection of the later ones. Celery may not notice that an early
        task has finished, so without rotation the later tasks might never be reported.
        """
        while self._tasks and self._tasks[0]._cache is not None:
            self._tasks.popleft()
        tasks = list(islice(self._tasks, ALWAYS_REPORTED_TASKS))
        tasks += islice(self._later, MAX_AWAITED - 1 - len(tasks))
        return list(dict.fromkeys(task.id for task in tasks))


def _earlier_than(result: Any) -> list[str]:
    """Return the ids of tasks that come before `result` in its canvas, and may be unfinished.

    Each call may return only some of them.
    """
    before = [each for each in (_before_group.get(), result.parent) if each is not None]
    if not before:
        return []
    polls = next(vars(result).setdefault(_POLL_COUNTER, count()))
    source = before[polls % len(before)]
    if _UNFINISHED not in vars(source):
        vars(source)[_UNFINISHED] = _Unfinished([source])
    unfinished: _Unfinished = vars(source)[_UNFINISHED]
    return unfinished.next_ids()


class _Wait:
    """One wait for a Celery result, which tells the worker what tasks the step is waiting for.

    Pass `options` to the backend, so that the report is repeated at each polling interval.
    """

    def __init__(self, result: Any, options: dict[str, Any]) -> None:
        self.options = {**options, "on_interval": self._on_interval}
        self._result = result
        self._callers_callback = options.get("on_interval")
        self._ends = None if options.get("timeout") is None else monotonic() + options["timeout"]
        self._describe: DescribeWait | None = None
        self._unfinished = _Unfinished([_before_group.get(), result])

    @contextmanager
    def blocking(self) -> Iterator[None]:
        """Report the awaited tasks to the worker while the block runs."""
        with _sole_wait(self._result) as self._describe:
            self._report()
            yield

    def _on_interval(self) -> None:
        self._report()
        if self._callers_callback is not None:
            self._callers_callback()

    def _report(self) -> None:
        if self._describe is None:
            return
        own = [self._result.id] if isinstance(self._result, AsyncResult) else []  # the first id identifies a timeout
        left = None if self._ends is None else max(0.0, self._ends - monotonic())
        self._describe(dict.fromkeys([*own, *self._unfinished.next_ids()]), left)


def _tasks_of(results: list[Any]) -> list[Any]:
    """Return the `AsyncResult` of each possibly unfinished task that `results` depend on, roughly in execution order.

    A task counts as finished only once Celery has cached its result.
    """
    found, seen, unvisited = [], set(), list(results)
    while unvisited:
        each = unvisited.pop()
        if id(each) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, ResultSet):
            unvisited += [each.parent, *(each.results or ())]
        elif isinstance(each, AsyncResult) and each._cache is None:
            found.append(each)
            unvisited.append(each.parent)
    return found[::-1]


@contextmanager
def _sole_wait(result: Any) -> Iterator[DescribeWait | None]:
    """Tell the worker that the step is waiting, and suppress reports of nested waits.

    Yield the function that reports the awaited tasks, or None if there is nothing to tell the worker.
    """
    if SCHEME not in str(result.app.conf.broker_write_url):  # the tasks of another broker go on during a stop
        yield None
        return

    with awaiting_run.get()() as describe:
        token = awaiting_run.set(nullcontext)
        try:
            yield describe
        finally:
            awaiting_run.reset(token)


def _around_wait(original: Method) -> Method:
    @wraps(original)
    def wait_for_pending(backend: Any, result: Any, *args: Any, **options: Any) -> Any:
        wait = _Wait(result, options)
        with wait.blocking():
            return original(backend, result, *args, **wait.options)

    return wait_for_pending


def _around_iteration(original: Method) -> Method:
    """Wrap `iter_native` to report a wait while it fetches each result, but not while the caller handles one."""

    @wraps(original)
    def iter_native(backend: Any, result: Any, *args: Any, **options: Any) -> Iterator[Any]:
        wait = _Wait(result, options)
        members = iter(original(backend, result, *args, **wait.options))
        while True:
            with wait.blocking():
                member = next(members, None)
            if member is None:
                return
            yield member

    return iter_native


def _around_members(original: Method) -> Method:
    @wraps(original)
    def visit(group: Any, *args: Any, **kwargs: Any) -> Any:
        token = _before_group.set(group.parent or _before_group.get())
        try:
            return original(group, *args, **kwargs)
        finally:
            _before_group.reset(token)

    return visit


def _around_poll(original: Method) -> Method:
    @wraps(original)
    def look(result: Any) -> Any:
        if result._cache is not None:
            return original(result)
        with _sole_wait(result) as describe:
            if describe is not None:
                describe([result.id, *_earlier_than(result)], 0)
            return original(result)

    return look
