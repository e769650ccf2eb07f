"""The methods that an application calls on its `dida.sql` database object, with Django or SQLAlchemy."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, Unpack, overload

from dida.protocols.wire.options import SingleRunOptions
from dida.sql import registry
from dida.sql.database import Database, isolation_sql
from dida.sql.decorator import decorate
from dida.sql.sender import Sender

if TYPE_CHECKING:
    from dida.functions.context import AsyncContext, Context
    from dida.functions.flows.api import Flow

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., Any])


class ApplicationDatabase(Database):
    """The base class of `dida.sql.Django` and `dida.sql.SQLAlchemy`."""

    @overload
    def transaction(self, function: F, /, *, isolation: str | None = None) -> F: ...
    @overload
    def transaction(self, /, *, isolation: str | None = None) -> Callable[[F], F]: ...
    def transaction(self, function: Any = None, /, *, isolation: str | None = None) -> Any:
        """Make a task or an operator an SQL step: its body may run again, but its SQL commits once.

        Put it below ``@shared_task``, ``@task`` or ``@dida.operator``. A direct call is an ordinary transaction.

        :param isolation: ``"read committed"``, ``"repeatable read"`` or ``"serializable"``.
        :raises TypeError: for anything but a plain function that suits the database's sessions.
        """
        if isolation is not None:
            isolation_sql(isolation)
        return partial(decorate, self, isolation) if function is None else decorate(self, isolation, function)

    @overload
    def submit(
        self, fn: Callable[Concatenate[AsyncContext, P], Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Any: ...
    @overload
    def submit(
        self, fn: Callable[Concatenate[Flow, P], Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Any: ...
    @overload
    def submit(self, fn: Callable[Concatenate[Context, P], object], /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def submit(self, fn: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def submit(self, fn: str, /, *args: Any, **kwargs: Any) -> Any: ...
    def submit(self, fn: Callable[..., Any] | str, /, *args: Any, **kwargs: Any) -> Any:
        """Submit a run that starts when the current transaction commits, and return its id.

        Await the call if the database is async.
        """
        return self.options().submit(fn, *args, **kwargs)

    def using(self, session: Any) -> Sender:
        """Return a sender whose `submit` joins the transaction of a SQLAlchemy session."""
        return self.options().using(session)

    def options(self, **options: Unpack[SingleRunOptions]) -> Sender:
        """Return a sender whose `submit` applies these run options.

        They are the same as for a client, except that `key`, `unique`, `debounce`, `max_wait`, `batch`,
        `wait_parked` and `durable=False` raise `BadRequest`.
        """
        return Sender(self.send, None, {}).options(**options)

    def close(self) -> None:
        """Unregister the database, and close the connections that DIDA has opened."""
        registry.unregister(self)
        self.release()
