"""The static types of `task.map` and `task.amap`, for type checkers only. Nothing imports this at run time."""

from __future__ import annotations

from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from typing import Any, Concatenate, Literal, ParamSpec, Protocol, Required, TypedDict, TypeVar, Unpack, overload

from dida.client.sending.mapping import AsyncResults, Results
from dida.functions.context import AsyncContext, Context
from dida.functions.flows.api import Flow

P = ParamSpec("P")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
R = TypeVar("R")
F_co = TypeVar("F_co", covariant=True)
Items = Iterable[A] | AsyncIterable[A]


class _Task(Protocol[F_co]):
    @property
    def _function(self) -> F_co: ...


class _Options(TypedDict, total=False):
    concurrency: int | None
    item_key: Callable[..., object] | None
    retry_failed: bool


class _Raising(_Options, total=False):
    return_exceptions: Literal[False]


class _Returning(_Options, total=False):
    return_exceptions: Required[bool]


class Mapper(Protocol[F_co]):
    """The type of `task.map`. `F_co` is the task's signature, as if it were synchronous and took no context."""

    @overload
    def __call__(self: Mapper[Callable[[A], R]], a: Iterable[A], /, **how: Unpack[_Raising]) -> Results[R]: ...
    @overload
    def __call__(
        self: Mapper[Callable[[A], R]], a: Iterable[A], /, **how: Unpack[_Returning]
    ) -> Results[R | Exception]: ...
    @overload
    def __call__(
        self: Mapper[Callable[[A, B], R]], a: Iterable[A], b: Iterable[B], /, **how: Unpack[_Raising]
    ) -> Results[R]: ...
    @overload
    def __call__(
        self: Mapper[Callable[[A, B], R]], a: Iterable[A], b: Iterable[B], /, **how: Unpack[_Returning]
    ) -> Results[R | Exception]: ...
    @overload
    def __call__(
        self: Mapper[Callable[[A, B, C], R]], a: Iterable[A], b: Iterable[B], c: Iterable[C], /, **how: Unpack[_Raising]
    ) -> Results[R]: ...
    @overload
    def __call__(
        self: Mapper[Callable[[A, B, C], R]],
        a: Iterable[A],
        b: Iterable[B],
        c: Iterable[C],
        /,
        **how: Unpack[_Returning],
    ) -> Results[R | Exception]: ...
    @overload
    def __call__(
        self: Mapper[Callable[..., R]],
        a: Iterable[Any],
        b: Iterable[Any],
        c: Iterable[Any],
        d: Iterable[Any],
        /,
        *more: Iterable[Any],
        **how: Unpack[_Raising],
    ) -> Results[R]: ...
    @overload
    def __call__(
        self: Mapper[Callable[..., R]],
        a: Iterable[Any],
        b: Iterable[Any],
        c: Iterable[Any],
        d: Iterable[Any],
        /,
        *more: Iterable[Any],
        **how: Unpack[_Returning],
    ) -> Results[R | Exception]: ...


class AsyncMapper(Protocol[F_co]):
    """The type of `task.amap`. `F_co` is the task's signature, as if it were synchronous and took no context."""

    @overload
    def __call__(self: AsyncMapper[Callable[[A], R]], a: Items[A], /, **how: Unpack[_Raising]) -> AsyncResults[R]: ...
    @overload
    def __call__(
        self: AsyncMapper[Callable[[A], R]], a: Items[A], /, **how: Unpack[_Returning]
    ) -> AsyncResults[R | Exception]: ...
    @overload
    def __call__(
        self: AsyncMapper[Callable[[A, B], R]], a: Items[A], b: Items[B], /, **how: Unpack[_Raising]
    ) -> AsyncResults[R]: ...
    @overload
    def __call__(
        self: AsyncMapper[Callable[[A, B], R]], a: Items[A], b: Items[B], /, **how: Unpack[_Returning]
    ) -> AsyncResults[R | Exception]: ...
    @overload
    def __call__(
        self: AsyncMapper[Callable[[A, B, C], R]], a: Items[A], b: Items[B], c: Items[C], /, **how: Unpack[_Raising]
    ) -> AsyncResults[R]: ...
    @overload
    def __call__(
        self: AsyncMapper[Callable[[A, B, C], R]], a: Items[A], b: Items[B], c: Items[C], /, **how: Unpack[_Returning]
    ) -> AsyncResults[R | Exception]: ...
    @overload
    def __call__(
        self: AsyncMapper[Callable[..., R]],
        a: Items[Any],
        b: Items[Any],
        c: Items[Any],
        d: Items[Any],
        /,
        *more: Items[Any],
        **how: Unpack[_Raising],
    ) -> AsyncResults[R]: ...
    @overload
    def __call__(
        self: AsyncMapper[Callable[..., R]],
        a: Items[Any],
        b: Items[Any],
        c: Items[Any],
        d: Items[Any],
        /,
        *more: Items[Any],
        **how: Unpack[_Returning],
    ) -> AsyncResults[R | Exception]: ...


class MapMethod(Protocol):
    """A descriptor type that derives the `Mapper` type of `task.map` from the task's signature."""

    @overload
    def __get__(
        self, task: _Task[Callable[Concatenate[AsyncContext, P], Awaitable[R]]], _: object, /
    ) -> Mapper[Callable[P, R]]: ...
    @overload
    def __get__(
        self, task: _Task[Callable[Concatenate[Flow, P], Awaitable[R]]], _: object, /
    ) -> Mapper[Callable[P, R]]: ...
    @overload
    def __get__(self, task: _Task[Callable[Concatenate[Context, P], R]], _: object, /) -> Mapper[Callable[P, R]]: ...
    @overload
    def __get__(self, task: _Task[Callable[P, Awaitable[R]]], _: object, /) -> Mapper[Callable[P, R]]: ...
    @overload
    def __get__(self, task: _Task[Callable[P, R]], _: object, /) -> Mapper[Callable[P, R]]: ...


class AsyncMapMethod(Protocol):
    """A descriptor type that derives the `AsyncMapper` type of `task.amap` from the task's signature."""

    @overload
    def __get__(
        self, task: _Task[Callable[Concatenate[AsyncContext, P], Awaitable[R]]], _: object, /
    ) -> AsyncMapper[Callable[P, R]]: ...
    @overload
    def __get__(
        self, task: _Task[Callable[Concatenate[Flow, P], Awaitable[R]]], _: object, /
    ) -> AsyncMapper[Callable[P, R]]: ...
    @overload
    def __get__(
        self, task: _Task[Callable[Concatenate[Context, P], R]], _: object, /
    ) -> AsyncMapper[Callable[P, R]]: ...
    @overload
    def __get__(self, task: _Task[Callable[P, Awaitable[R]]], _: object, /) -> AsyncMapper[Callable[P, R]]: ...
    @overload
    def __get__(self, task: _Task[Callable[P, R]], _: object, /) -> AsyncMapper[Callable[P, R]]: ...
