"""`@dida.middleware` and `@dida.on_abort`: the hooks with which an application observes every attempt at a step."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from contextvars import copy_context
from typing import Any, TypeVar

from dida.functions.context import AsyncContext, BaseContext, Context
from dida.functions.definition import Stop, register
from dida.functions.live import Wait
from dida.functions.retry import requested_wait
from dida.functions.signature import signature_of

M = TypeVar("M", bound=Callable[..., Iterator[Any] | AsyncIterator[Any]])
A = TypeVar("A", bound=Callable[[Context, Exception], object])

MARKS = {"__dida_middleware__": "@dida.middleware", "__dida_on_abort__": "@dida.on_abort"}
"""The attribute that each decorator sets on its function."""


def middleware(function: M, /) -> M:
    """Register a generator function that wraps each attempt of every step.

    The generator must yield once, and the step runs at that ``yield``. It runs in the step's thread or task, and may
    take the step's context as its only parameter. Middleware needs ``[app]`` in ``dida.toml``.

    If the step raises an error, the ``yield`` raises it too. Catching it does not make the step succeed. ``dida.Stop``,
    ``dida.Wait`` and ``dida.Retry`` are not errors, so the ``yield`` returns normally. If the step returns or raises
    after its timeout, the ``yield`` raises ``TimeoutError`` instead.

    :raises TypeError: for anything but a generator function with at most one parameter.
    """
    vars(function)["__dida_middleware__"] = made = Middleware(function)
    register(made)
    return function


class Middleware:
    """Wraps a generator function, such as one with `@dida.middleware`, as a context manager around each attempt."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self.asynchronous = inspect.isasyncgenfunction(function)
        name = getattr(function, "__name__", "name")
        if not (self.asynchronous or inspect.isgeneratorfunction(function)):
            raise TypeError(f"dida.middleware needs a generator: put yield in {name} where the step is to run")
        self._parameters = len(signature_of(function).parameters)
        if self._parameters > 1:
            raise TypeError(f"the middleware {name} has too many parameters: write {name}() or {name}(ctx)")
        decorator: Any = asynccontextmanager if self.asynchronous else contextmanager
        self._manager = decorator(function)

    def around(self, context: BaseContext) -> Any:
        """Return the context manager for one attempt."""
        return self._manager(context) if self._parameters else self._manager()


def on_abort(function: A, /) -> A:
    """Register a function to be called when an attempt loses its process, or hangs after a timeout or cancellation.

    Middleware cannot see the outcome of such an attempt. The function is called with ``(ctx, error)`` in a healthy
    runner process of the same worker, so the call is lost if that worker dies. It is not called if the step's SQL
    transaction is found to have committed. It needs ``[app]`` in ``dida.toml``.

    :raises TypeError: for anything but a function that takes these two arguments.
    """
    vars(function)["__dida_on_abort__"] = hook = AbortHook(function)
    register(hook)
    return function


class AbortHook:
    """A function that is decorated with `on_abort`."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        name = getattr(function, "__name__", "name")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"dida.on_abort needs an ordinary function: remove yield from {name}")
        try:
            signature_of(function).bind(None, None)
        except TypeError:
            raise TypeError(f"dida.on_abort passes two arguments: write {name}(ctx, error)") from None


def run_inside(chain: Sequence[Middleware], context: Context, step: Callable[[], Any]) -> Any:
    """Run a `def` step inside the middleware, and return its result. The first middleware is the outermost."""
    with _Result() as result, ExitStack() as stack:
        for each in chain:
            manager = each.around(context)
            stack.enter_context(_blocking(manager) if each.asynchronous else manager)
        with result.of_step():
            result.output = step()
    return result.output


async def run_inside_async(
    chain: Sequence[Middleware], context: AsyncContext, step: Callable[[], Awaitable[Any]]
) -> Any:
    """Run an `async def` step inside the middleware, and return its result. The first middleware is the outermost."""
    with _Result() as result:
        async with AsyncExitStack() as stack:
            for each in chain:
                if each.asynchronous:
                    await stack.enter_async_context(each.around(context))
                else:
                    stack.enter_context(each.around(context))
            with result.of_step():
                result.output = await step()
    return result.output


class _Result:
    """Holds a step's output or exception. On exit it re-raises the exception, even if middleware has swallowed it."""

    def __init__(self) -> None:
        self.output: Any = None
        self._raised: BaseException | None = None

    @contextmanager
    def of_step(self) -> Iterator[None]:
        try:
            yield
        except BaseException as problem:
            self._raised = problem
            if not isinstance(problem, Stop | Wait) and requested_wait(problem) is None:  # these are not errors
                raise

    def __enter__(self) -> _Result:
        return self

    def __exit__(self, kind: object, problem: object, trace: object) -> None:
        if problem is None and self._raised is not None:
            raise self._raised


@contextmanager
def _blocking(manager: Any) -> Iterator[None]:
    """Run an asynchronous middleware around a `def` step, on a private event loop that is paused during the step."""
    import asyncio

    context = copy_context()
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:

        def run(work: Coroutine[Any, Any, Any]) -> None:
            runner.run(work, context=context)
            for variable, value in context.items():
                variable.set(value)

        run(manager.__aenter__())
        try:
            yield
        except BaseException as problem:
            run(manager.__aexit__(type(problem), problem, problem.__traceback__))
            raise
        run(manager.__aexit__(None, None, None))
