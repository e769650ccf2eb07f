"""Cancels the asyncio tasks that a failed step was awaiting, and spares those that are shielded or shared.

asyncio does not record who awaits a task, but every way of waiting adds a done callback to it. Steps' tasks and the
futures of `gather` report those callbacks, which gives a graph from each waiter to what it awaits. Recognizing the
callbacks relies on private names of asyncio. A callback that is not recognized does not count as a wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context
from typing import Any, cast
from weakref import WeakSet

Future = asyncio.Future[Any]
_Gathering: Any = vars(asyncio.tasks)["_GatheringFuture"]
_ATTRIBUTE = "_dida_waits"


class _Waits:
    """One future's edges in the wait graph: the futures that it awaits, and the futures that await it.

    `waiters` holds strong references. So a pending task keeps its waiters alive, and can still be reached from its
    step.
    """

    def __init__(self) -> None:
        self.awaited: WeakSet[Future] = WeakSet()
        self.waiters: set[Future] = set()
        self.is_shielded = False
        self.is_cancelling = False


def _waits_of(future: Any) -> _Waits:
    waits: _Waits | None = getattr(future, _ATTRIBUTE, None)
    if waits is None:
        waits = _Waits()
        setattr(future, _ATTRIBUTE, waits)
        if isinstance(future, _Gathering):
            for child in future._children:
                if isinstance(child, (StepTask, _Gathering)):
                    _link(future, child)
    return waits


def _link(waiter: Future, awaited: Future) -> None:
    _waits_of(waiter).awaited.add(awaited)
    _waits_of(awaited).waiters.add(waiter)


def _unlink(waiter: Future, awaited: Future) -> None:
    _waits_of(waiter).awaited.discard(awaited)
    _waits_of(awaited).waiters.discard(waiter)


def _origin(callback: Any) -> str:
    """Return the name of the function in `asyncio.tasks` that a callback belongs to, or an empty string."""
    function = getattr(callback, "func", callback)
    if getattr(function, "__module__", None) != "asyncio.tasks":
        return ""
    return str(function.__qualname__).partition(".")[0]


def _add_done_callback(future: Future, callback: Any, /, **options: Any) -> None:
    asyncio.Future.add_done_callback(future, callback, **options)
    origin = _origin(callback)
    owner = getattr(callback, "__self__", None)
    if origin == "shield":
        _waits_of(future).is_shielded = True
    elif isinstance(owner, asyncio.TaskGroup):
        _link(vars(owner)["_parent_task"], future)
    elif origin != "gather":  # its children are linked when its own future is awaited
        current = asyncio.current_task(future.get_loop())
        if current is not None and (origin or owner is current):
            _link(current, future)


def _remove_done_callback(future: Future, callback: Any, /) -> int:
    """Remove a done callback from a future, and remove the matching edge from the wait graph.

    The edge stays if the future is done, or if a cancellation or a failure may have ended the wait early.
    """
    if _origin(callback) and not future.done():
        current = asyncio.current_task(future.get_loop())
        if current is not None and not current.cancelling() and not _ends_at_first_exception(callback):
            _unlink(current, future)
    return asyncio.Future.remove_done_callback(future, callback)


def _ends_at_first_exception(callback: Any) -> bool:
    cells = getattr(callback, "__closure__", None) or ()
    return _origin(callback) == "_wait" and any(cell.cell_contents == asyncio.FIRST_EXCEPTION for cell in cells)


class StepTask(asyncio.Task[Any]):
    """A task that a step has created, directly or through a library."""

    add_done_callback = _add_done_callback
    remove_done_callback = _remove_done_callback


def watch_gather() -> None:
    """Patch the future class of `asyncio.gather`, so that its futures record who awaits them.

    A patch is needed because asyncio has a factory hook only for tasks.
    """
    _Gathering.add_done_callback = _add_done_callback
    _Gathering.remove_done_callback = _remove_done_callback


def _reachable(roots: Iterable[Future]) -> list[Future]:
    """Return these futures, followed by all that they await, directly or not."""
    found = list(roots)
    seen = set(found)
    for future in found:
        new = set(_waits_of(future).awaited) - seen
        seen |= new
        found.extend(new)
    return found


def awaited_chain(main: Any) -> list[Any]:
    """Return a list of tasks that starts with `main`, in which each task awaits the next.

    If possible, the list ends with the task that the loop is executing. Otherwise it follows the longest chain of
    waits. Any thread may call this.
    """
    current = asyncio.current_task(main.get_loop())
    chains, seen = [[main]], {main}
    for chain in chains:
        if chain[-1] is current:
            break
        waits = getattr(chain[-1], _ATTRIBUTE, None)
        with suppress(RuntimeError):  # the loop has changed the set meanwhile
            for future in set(waits.awaited if waits else ()) - seen:
                seen.add(future)
                if not future.done():
                    chains.append([*chain, future])
    return [each for each in chain if isinstance(each, asyncio.Task)]


def _tasks_of(main: Future) -> tuple[list[asyncio.Task[Any]], bool]:
    """Return the pending tasks that only this step awaits, and whether it awaits any that must be spared."""
    reached = _reachable([main])
    own = set(reached)

    def is_needed(future: Future) -> bool:
        waits = _waits_of(future)
        return waits.is_shielded or any(not waiter.done() for waiter in waits.waiters - own)

    spared = set(_reachable(filter(is_needed, reached[1:])))
    pending = [each for each in reached[1:] if isinstance(each, StepTask) and not each.done()]
    return [each for each in pending if each not in spared], not spared.isdisjoint(pending)


def _cancel_alone(task: Any) -> None:
    """Cancel a task without letting asyncio pass the cancellation on to the `StepTask` or `gather` that it awaits.

    Any other task or future that it awaits is cancelled as usual.
    """
    awaited = task._fut_waiter
    callbacks = awaited._callbacks if isinstance(awaited, (StepTask, _Gathering)) else None
    for wake_up, context in callbacks or ():
        if getattr(wake_up, "__self__", None) is task:
            asyncio.Future.remove_done_callback(awaited, wake_up)
            if isinstance(awaited, _Gathering):  # asyncio would log that nobody has retrieved its exception
                awaited.add_done_callback(lambda future: future.cancelled() or future.exception(), context=Context())
            cancelled = asyncio.get_running_loop().create_future()
            cancelled.add_done_callback(cast(Any, wake_up), context=context)
            cancelled.cancel()
            return
    task.cancel()


def _cancel_each(tasks: Iterable[asyncio.Task[Any]], spares_others: bool) -> None:
    for task in tasks:
        waits = _waits_of(task)
        if task.cancelling() or waits.is_cancelling:  # a second cancellation would interrupt its cleanup
            continue
        waits.is_cancelling = True
        if spares_others:
            _cancel_alone(task)
        else:
            task.cancel()


def cancel_step(main: asyncio.Task[Any]) -> None:
    """Cancel the main task of a running step, without cancelling a task that is shielded or shared."""
    tasks, spares_others = _tasks_of(main)
    if spares_others:
        _cancel_alone(main)
        _cancel_each(tasks, spares_others)
    else:
        main.cancel()


def cancel_awaited(main: asyncio.Task[Any]) -> None:
    """Cancel the tasks that a step was awaiting when it failed."""
    _cancel_each(*_tasks_of(main))


def forget_waits(main: asyncio.Task[Any]) -> None:
    """Remove a finished step from the wait graph, so that a long-lived task does not keep the step in memory."""
    if hasattr(main, _ATTRIBUTE):
        for waiter in _reachable([main]):
            if waiter is main or (waiter.done() and not _waits_of(waiter).waiters):
                for awaited in list(_waits_of(waiter).awaited):
                    _unlink(waiter, awaited)
