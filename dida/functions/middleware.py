"""`@dida.middleware`: generators that wrap each attempt of every operator in an application."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from contextvars import copy_context
from typing import Any, TypeVar

from dida.functions.context import AsyncContext, BaseContext, Context
from dida.functions.definition import Stop, register
from dida.functions.link import StepLink

M = TypeVar("M", bound=Callable[..., Iterator[Any] | AsyncIterator[Any]])


def middleware(function: M, /) -> M:
    """Wrap each attempt of every step in a generator, which yields once. It needs ``[app]`` in ``dida.toml``.

    The generator runs in the step's thread or task, and may take the step's context as its only parameter. An
    exception of the step is raised at the ``yield``; catching it does not make the step succeed.

    :raises TypeError: for anything but a generator function with at most one parameter.
    """
    vars(function)["__dida_middleware__"] = made = Middleware(function)
    register(made)
    return function


class Middleware:
    """A decorated generator function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self.asynchronous = inspect.isasyncgenfunction(function)
        name = getattr(function, "__name__", "name")
        if not (self.asynchronous or inspect.isgeneratorfunction(function)):
            raise TypeError(f"dida.middleware needs a generator: put yield in {name} where the step is to run")
        self._parameters = len(inspect.signature(function).parameters)
        if self._parameters > 1:
            raise TypeError(f"the middleware {name} has too many parameters: write {name}() or {name}(ctx)")
        decorator: Any = asynccontextmanager if self.asynchronous else contextmanager
        self._manager = decorator(function)

    def around(self, context: BaseContext) -> Any:
        """Return the context manager for one attempt."""
        return self._manager(context) if self._parameters else self._manager()


def with_middleware(kind: type[Any], chain: Sequence[Middleware]) -> type[Any]:
    """Return an operator class whose attempts run inside the middleware, the first outermost."""
    if not chain:
        return kind

    def configure_storage(self: Any, storage: Any) -> None:
        self._dida_storage = storage
        kind.configure_storage(self, storage)

    def process_record(self: Any, meta: Any, input: str, previous_output: str) -> Any:
        context = Context(meta.run, meta.position, input, self._dida_storage, self._dida_link)
        with _Result() as result, ExitStack() as stack:
            for each in chain:
                stack.enter_context(_blocking(each.around(context)) if each.asynchronous else each.around(context))
            with result.of_step():
                result.output = kind.process_record(self, meta, input, previous_output)
        return result.output

    async def process_later(self: Any, meta: Any, input: str, previous_output: str) -> Any:
        context = AsyncContext(meta.run, meta.position, input, self._dida_storage, self._dida_link)
        with _Result() as result:
            async with AsyncExitStack() as stack:
                for each in chain:
                    manager = each.around(context)
                    await stack.enter_async_context(manager) if each.asynchronous else stack.enter_context(manager)
                with result.of_step():
                    result.output = await kind.process_record(self, meta, input, previous_output)
        return result.output

    members = {
        "configure_storage": configure_storage,
        "process_record": process_later if inspect.iscoroutinefunction(kind.process_record) else process_record,
        "_dida_link": StepLink(),
        "__module__": kind.__module__,
        "__doc__": kind.__doc__,
    }
    return type(kind)(kind.__name__, (kind,), members)  # type: ignore[misc,no-any-return]


class _Result:
    """How a step has ended. It raises the step's exception again at the end, whatever the middleware did with it."""

    def __init__(self) -> None:
        self.output: Any = None
        self._raised: BaseException | None = None

    @contextmanager
    def of_step(self) -> Iterator[None]:
        try:
            yield
        except BaseException as problem:
            self._raised = problem
            if not isinstance(problem, Stop):  # that is a success
                raise

    def __enter__(self) -> _Result:
        return self

    def __exit__(self, kind: object, problem: object, trace: object) -> None:
        if problem is None and self._raised is not None:
            raise self._raised


@contextmanager
def _blocking(manager: Any) -> Iterator[None]:
    """Run an asynchronous middleware around a `def` step, on a loop that stands still during the step."""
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
