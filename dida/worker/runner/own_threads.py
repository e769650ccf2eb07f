"""Passes an attempt's step variables on to the threads that it creates, and to the calls that it gives to thread pools.

Python has no hook for either, so their methods are wrapped. `dida.base.step_variables` says what they inherit.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache, partial, wraps
from itertools import islice
from threading import Thread
from types import MethodType
from typing import Any

from dida.base.step_variables import Inheritance, current_attempt
from dida.functions.link import running_steps
from dida.functions.origin import DescribeWait, awaiting_run
from dida.protocols.wire.chains import MAX_AWAITED

_INHERITANCE = "_dida_inheritance"
"""The name of the attribute in which a new `Thread` stores its inherited step variables until it starts."""


@cache
def watch_threads() -> None:
    """Patch `Thread` and `ThreadPoolExecutor.submit`, so that their work inherits the attempt's step variables.

    Some threads still belong to no step. When such a thread waits for a run, all running steps now count as waiting.
    """
    thread: Any = Thread
    executor: Any = ThreadPoolExecutor
    thread.__init__ = _around_init(thread.__init__)
    thread.start = _around_start(thread.start)
    executor.submit = _around_submit(executor.submit)
    awaiting_run.default = _awaiting_for_any_step


@contextmanager
def _awaiting_for_any_step() -> Iterator[DescribeWait | None]:
    """Report all of this process's steps as waiting for other runs during the `with` block.

    This is for a thread that belongs to no step. Such a thread may be working for any step, for example through a
    queue.
    """
    with ExitStack() as stack:
        describers = [stack.enter_context(link.awaiting_run(True)) for link in running_steps()]

        def describe(runs: Iterable[str], timeout: float | None) -> None:
            names = list(islice(runs, MAX_AWAITED))
            for each in filter(None, describers):
                each(names, timeout)

        yield describe if describers else None


def _around_init(original: Callable[..., None]) -> Callable[..., None]:
    @wraps(original)
    def initialize(thread: Thread, *args: Any, **kwargs: Any) -> None:
        original(thread, *args, **kwargs)
        if inheritance := Inheritance.capture():
            vars(thread)[_INHERITANCE] = inheritance

    return initialize


def _around_start(original: Callable[..., None]) -> Callable[..., None]:
    @wraps(original)
    def start(thread: Thread, *args: Any, **kwargs: Any) -> None:
        if inheritance := vars(thread).pop(_INHERITANCE, None):
            # Sentry wraps `run` in the same way, and expects to find a method.
            vars(thread)["run"] = MethodType(partial(_run, inheritance, thread.run), thread)
        return original(thread, *args, **kwargs)

    return start


def _run(inheritance: Inheritance, run: Callable[[], None], thread: Thread) -> None:
    vars(thread).pop("run", None)  # it is a reference cycle
    inheritance.call(run)


def _around_submit(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def submit(executor: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        inheritance = Inheritance.capture()
        if inheritance is None or _pickles_calls(executor):
            return original(executor, function, *args, **kwargs)

        # The pool's threads may serve other attempts too, so only the call inherits.
        token = current_attempt.set(None)
        try:
            return original(executor, partial(inheritance.call, function), *args, **kwargs)
        finally:
            current_attempt.reset(token)

    return submit


def _pickles_calls(executor: ThreadPoolExecutor) -> bool:
    interpreters = sys.modules.get("concurrent.futures.interpreter")
    return interpreters is not None and isinstance(executor, interpreters.InterpreterPoolExecutor)
