"""The decorators `@dida.task` and `@dida.flow`, and the methods, such as `enqueue`, that they add to a function.

The decorated functions remain real functions, so the methods are attributes that are bound to an `Enqueuer`. A worker
that only runs them needs no client, so `dida.client.sending.enqueuing` is imported when a method is first called.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, Generic, ParamSpec, Protocol, TypeVar, Unpack, overload

from dida.client.sending.enqueue_options import ON_COMMIT, EnqueueOptions, run_options
from dida.errors import BadRequest
from dida.functions.definition import Definition, Options, check_option_names, declare
from dida.protocols.wire.options import RunOptions, documented, to_fields

if TYPE_CHECKING:
    from dida.client import awaited, sync
    from dida.client.sending.map_types import AsyncMapMethod, MapMethod
    from dida.functions.context import AsyncContext, Context
    from dida.functions.flows.api import Flow

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
F_co = TypeVar("F_co", covariant=True)

METHODS = ("enqueue", "aenqueue", "find", "afind", "options", "map", "amap")


class Enqueuer(Generic[F_co]):
    """Sends a task or a flow, and finds its runs.

    A decorated function has these methods, and so does the object that its `options` returns. The first call connects
    to the system that `dida.connect()` would find, or to the `dida_client` of a test.
    """

    def __init__(self, function: F_co, options: tuple[Mapping[str, Any], ...] = ()) -> None:
        self._function = function
        self._options = options
        self._send: Any = None

    @property
    def _prepared(self) -> Any:
        # In Python 3.11, `cached_property` has one lock for all instances, which a fork can leave locked for good.
        if self._send is None:
            self._send = _client().PreparedSend(self._function, self._options)
        return self._send

    @documented(RunOptions)
    def options(self, **options: Unpack[EnqueueOptions]) -> Enqueuer[F_co]:
        """Return the same task with options for the runs that you send through it::

            send.options(queue="mail", delay="10m", key=f"welcome/{user}").enqueue(user)

        ``queue``, ``priority`` and ``delay`` say where and when a run starts. ``queue_key`` groups runs within their
        queue. ``deadline`` limits the whole run, and ``tags`` and ``application`` label it. With ``durable=False``, the
        run is normally not stored. A flow, or a run with queue options, is stored anyway.

        Repeating a call with the same ``key`` returns the same run, as long as the scheduler remembers the key. With
        other arguments, it raises `IdInUse`. Repeating a ``unique`` key returns the same run only while that run is
        unfinished, and ``debounce`` and ``max_wait`` postpone its start. With ``batch``, the waiting run collects the
        items of each call's last argument, which is a list.

        In a Django transaction, `enqueue` waits for the commit. With ``enqueue_on_commit=False`` it sends at once, so
        the task runs even after a rollback.

        These options override those of `dida.task_options`. Raises `BadRequest` for an invalid value.
        """
        to_fields(run_options(options), RunOptions)  # a mistake is reported where it is written
        if not isinstance(options.get(ON_COMMIT, True), bool):
            raise BadRequest(f"invalid {ON_COMMIT} {options.get(ON_COMMIT)!r}: write True or False")
        return Enqueuer(self._function, (*self._options, options))

    @overload
    def enqueue(
        self: Enqueuer[Callable[Concatenate[AsyncContext, P], Awaitable[R]]], /, *args: P.args, **kwargs: P.kwargs
    ) -> sync.Run[R]: ...
    @overload
    def enqueue(
        self: Enqueuer[Callable[Concatenate[Flow, P], Awaitable[R]]], /, *args: P.args, **kwargs: P.kwargs
    ) -> sync.Run[R]: ...
    @overload
    def enqueue(
        self: Enqueuer[Callable[Concatenate[Context, P], R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> sync.Run[R]: ...
    @overload
    def enqueue(self: Enqueuer[Callable[P, Awaitable[R]]], /, *args: P.args, **kwargs: P.kwargs) -> sync.Run[R]: ...
    @overload
    def enqueue(self: Enqueuer[Callable[P, R]], /, *args: P.args, **kwargs: P.kwargs) -> sync.Run[R]: ...
    def enqueue(self, /, *args: Any, **kwargs: Any) -> Any:
        """Store a durable run with these arguments, and return it without waiting for its end.

        Raises `InvalidValue` for arguments that do not fit, and `Unavailable` if the system does not answer.
        """
        return self._prepared.enqueue(args, kwargs)

    @overload
    async def aenqueue(
        self: Enqueuer[Callable[Concatenate[AsyncContext, P], Awaitable[R]]], /, *args: P.args, **kwargs: P.kwargs
    ) -> awaited.Run[R]: ...
    @overload
    async def aenqueue(
        self: Enqueuer[Callable[Concatenate[Flow, P], Awaitable[R]]], /, *args: P.args, **kwargs: P.kwargs
    ) -> awaited.Run[R]: ...
    @overload
    async def aenqueue(
        self: Enqueuer[Callable[Concatenate[Context, P], R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> awaited.Run[R]: ...
    @overload
    async def aenqueue(
        self: Enqueuer[Callable[P, Awaitable[R]]], /, *args: P.args, **kwargs: P.kwargs
    ) -> awaited.Run[R]: ...
    @overload
    async def aenqueue(self: Enqueuer[Callable[P, R]], /, *args: P.args, **kwargs: P.kwargs) -> awaited.Run[R]: ...
    async def aenqueue(self, /, *args: Any, **kwargs: Any) -> Any:
        """Like `enqueue`, without blocking the event loop. The methods of the run are awaited too."""
        return await self._prepared.aenqueue(args, kwargs)

    @overload
    def find(
        self: Enqueuer[Callable[..., Awaitable[R]]], run: str | None = None, *, key: str | None = None
    ) -> sync.Run[R]: ...
    @overload
    def find(self: Enqueuer[Callable[..., R]], run: str | None = None, *, key: str | None = None) -> sync.Run[R]: ...
    def find(self, run: str | None = None, *, key: str | None = None) -> Any:
        """Return an earlier run by its full id, or by its idempotency key. Its value has the function's result type.

        An unknown key or an abbreviated id raises `NoSuchRun`. For any other unknown id, the methods of the returned
        run raise it. A run of another task gives a warning.
        """
        return _client().find(self._function, self._options, run, key)

    @overload
    async def afind(
        self: Enqueuer[Callable[..., Awaitable[R]]], run: str | None = None, *, key: str | None = None
    ) -> awaited.Run[R]: ...
    @overload
    async def afind(
        self: Enqueuer[Callable[..., R]], run: str | None = None, *, key: str | None = None
    ) -> awaited.Run[R]: ...
    async def afind(self, run: str | None = None, *, key: str | None = None) -> Any:
        """Like `find`, without blocking the event loop. The methods of the run are awaited too."""
        return await _client().afind(self._function, self._options, run, key)

    if TYPE_CHECKING:
        map: ClassVar[MapMethod]
        amap: ClassVar[AsyncMapMethod]
    else:

        def map(self, /, *iterables, concurrency=None, return_exceptions=False, item_key=None, retry_failed=False):
            """Send a run for each item, and iterate over their values in order, as `Executor.map` does.

            Pass one iterable for each parameter. They are read as you iterate, and at most `concurrency` runs are
            unfinished at once, by default 500. The runs are durable by default.

            With the option `key`, repeating the map resumes it. An item is recognised by the name that `item_key`
            returns for its arguments, or else by its position. `retry_failed` reruns the items that failed or were
            cancelled in an earlier start, except those whose error is `expected`.

            Raises an item's `RunFailed` when the iteration reaches it, or yields it if you set `return_exceptions`.
            """
            kind = _results_class("map", iterables)
            return kind(
                self._function, self._options, iterables, concurrency, return_exceptions, item_key, retry_failed
            )

        def amap(self, /, *iterables, concurrency=None, return_exceptions=False, item_key=None, retry_failed=False):
            """Like `map`, for ``async for``. The iterables may be asynchronous too."""
            kind = _results_class("amap", iterables)
            return kind(
                self._function, self._options, iterables, concurrency, return_exceptions, item_key, retry_failed
            )


def _results_class(method: str, iterables: tuple[Any, ...]) -> Any:
    from dida.client.sending import mapping

    return mapping.results_class(method, iterables)


def _client() -> Any:
    from dida.client.sending import enqueuing

    return enqueuing


if TYPE_CHECKING:

    class Task(Enqueuer[Callable[P, R_co]], Generic[P, R_co]):
        """What a type checker sees of a task or a flow."""

        __name__: str
        __qualname__: str

        def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...

    class TaskDecorator(Protocol):
        """What `task` and `flow` return when they are given options."""

        def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


def _with_methods(function: Callable[..., Any]) -> Any:
    """Give a decorated function the methods of an `Enqueuer`. Attributes that its author has set are kept."""
    enqueuer = _OwnMethods(function)
    attributes = vars(function)
    for name in METHODS:
        # `functools.wraps` may have copied the methods of another task.
        if name not in attributes or isinstance(getattr(attributes[name], "__self__", None), Enqueuer):
            attributes[name] = getattr(enqueuer, name)
    return function


class _OwnMethods(Enqueuer[Any]):
    """The `Enqueuer` whose methods are attached to the decorated function itself.

    A class-based decorator may wrap that function, and copy the methods with `functools.update_wrapper`. The copies
    would hide the wrapper's own `map` and `amap`. So these two methods call the wrapper's versions, if it has any.
    """

    @wraps(vars(Enqueuer)["map"])
    def map(self, /, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        return self._method("map")(*args, **kwargs)

    @wraps(vars(Enqueuer)["amap"])
    def amap(self, /, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        return self._method("amap")(*args, **kwargs)

    def _method(self, name: str) -> Any:
        wrapper = getattr(sys.modules.get(self._function.__module__), self._function.__name__, None)
        if hasattr(type(wrapper), name) and getattr(getattr(wrapper, name), "__self__", None) is self:
            delattr(wrapper, name)
            return getattr(wrapper, name)
        return getattr(super(), name)


class TaskDefinition(Definition):
    """A decorated task."""

    decorator = "dida.task"
    is_task = True
    has_default_timeout = False
    is_submitted_durably = True


@overload
def task(function: Callable[P, R], /, **options: Unpack[Options]) -> Task[P, R]: ...
@overload
def task(**options: Unpack[Options]) -> TaskDecorator: ...
def task(function: Any = None, /, **options: Any) -> Any:
    """Make a function a task, which the workers run. You can still call it directly::

        @dida.task(retries=3, queue="mail")
        def send(user: int) -> str: ...

        run = send.enqueue(7)
        print(run.value())

    The function gets the methods ``enqueue``, ``find``, ``map`` and ``options``, and ``aenqueue``, ``afind`` and
    ``amap`` for coroutines. Its runs are durable, except through ``options(durable=False)``. A first parameter ``ctx``
    gets a `Context`. A duration is a number of seconds, a timedelta, or a text such as ``"5m"``.

    :param name: the task's name; by default the function's. It may contain dots.
    :param queue: the queue of its durable runs, unless a run names another. It is created if it is new.
    :param priority: the priority of its durable runs, unless a run has its own.
    :param atomic: run it as one transaction over ``ctx.state``. The body may run several times.
    :param timeout: a duration for one attempt, or ``math.inf``; by default there is no limit.
    :param retries: how often a failed attempt is repeated; by default never.
    :param retry_on: the exceptions that are retried; by default all but ``dida.NonRetryable``.
    :param expected: the exceptions that are refusals, and not faults. They fail the run, but are not retried unless
        ``retry_on`` names them, and ``dida failures``, bulk retries and the alert leave them out.
    :param backoff: the pause before the first retry, usually a second. It doubles, with jitter, up to ``max_backoff``.
    :param on_failure: a function that is queued with a `Failure` when the task has failed for good.
    :param rate: the most starts across the cluster, retries included: a number per second, or a text such as
        ``"100/m"``.
    :param sensitive: keep its arguments and results out of lists, pages and the archive, and from viewers.
    :param isolation: ``"pool"`` runs it in the main thread of a reusable process, which has no other task meanwhile.
        ``"process"`` runs each attempt in a new process, which gets the secrets in ``pass_env``.
    :param on: a label, such as ``"gpu"``. The task runs only on workers that were started with that ``--label``.
    :param engine: ``"dask"`` or ``"ray"`` runs it on that cluster, on a worker that has the ``cores``, ``memory``,
        ``gpus`` and ``resources`` asked for (see `Needs`).
    :param loop: ``"twisted"`` runs an ``async def`` on the reactor instead of asyncio.
    :raises TypeError: for an unknown option, or for anything but a function.
    """
    check_option_names(options, TaskDefinition)
    if function is None:
        return lambda function: task(function, **options)
    return _with_methods(declare(TaskDefinition(function, options)))


@overload
def flow(function: Callable[P, R], /) -> Task[P, R]: ...
@overload
def flow(*, name: str = ..., on_failure: Callable[..., Any] | None = ...) -> TaskDecorator: ...
def flow(function: Any = None, /, *, name: str = "", on_failure: Callable[..., Any] | None = None) -> Any:
    """Make an ``async def``, whose first parameter is a `Flow`, a durable workflow.

    It gets the methods of a `task`, such as ``enqueue`` and ``map``.

    :param name: the name by which it is started; by default the function's.
    :param on_failure: a function that is queued with a `Failure` when the workflow has failed. It undoes nothing, so
        the workflow can still be retried.
    :raises TypeError: for any other kind of function.
    """
    from dida.functions.flows import definition  # slow to import, and an application without flows does without

    def decorate(function: Any) -> Any:
        return _with_methods(definition.flow(name=name, on_failure=on_failure)(function))

    return decorate if function is None else decorate(function)
