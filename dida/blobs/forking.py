"""Keeps S3 usable after a fork, by making the parent process send its S3 requests from short-lived children.

obstore starts its threads once, at the first request. A later fork lacks them, and cannot start them again.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import NoReturn, ParamSpec, TypeVar, cast

from msgspec import DecodeError, msgpack

from dida.errors import DidaError, StorageFull, Unavailable

P = ParamSpec("P")
T = TypeVar("T")

_parents: set[int] = set()


def keep_s3_usable_in_forks() -> None:
    """Make this process send its own S3 requests from short-lived child processes."""
    _parents.add(os.getpid())


def outside_parent(request: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that sends S3 requests, so that it can run in a short-lived child process.

    A child is used only if this process has called `keep_s3_usable_in_forks`. The function must have a deadline, and
    MessagePack must be able to encode its result.
    """

    @wraps(request)
    def call(*arguments: P.args, **keywords: P.kwargs) -> T:
        if os.getpid() in _parents:
            return _call_in_child(partial(request, *arguments, **keywords))
        return request(*arguments, **keywords)

    return call


def _call_in_child(request: Callable[[], T]) -> T:
    pid = 0
    try:
        reader, writer = os.pipe()
        with open(reader, "rb") as pipe:
            try:
                pid = os.fork()
                if not pid:
                    _answer(request, reader, writer)
            finally:
                os.close(writer)
            error, outcome = msgpack.decode(pipe.read(int.from_bytes(pipe.read(8), "big")))
    except (OSError, DecodeError) as problem:
        raise Unavailable(f"the process for a request to S3 has failed: {problem}") from None
    finally:
        if pid:
            with suppress(ChildProcessError):  # the application has reaped it
                os.waitpid(pid, 0)
    if error:
        raise StorageFull(*outcome) if error == StorageFull.__name__ else Unavailable(*outcome)
    return cast(T, outcome)


def _answer(request: Callable[[], object], reader: int, writer: int) -> NoReturn:
    try:
        os.close(reader)
        try:
            reply = msgpack.encode(("", request()))
        except Exception as problem:  # noqa: BLE001 - the parent raises it
            words = problem.words if isinstance(problem, DidaError) else [repr(problem)]
            reply = msgpack.encode((type(problem).__name__, words))
        with open(writer, "wb") as pipe:
            pipe.write(len(reply).to_bytes(8, "big") + reply)  # another fork may keep the pipe open
    finally:
        os._exit(0)
