"""A client's first search for its system, which tells a system that is down from one that is slow."""

from __future__ import annotations

from dida.client.discovery import FIND, Discovery, is_slow
from dida.client.effects import Call, Pause
from dida.errors import DidaError, Unavailable
from dida.functions.origin import sending
from dida.protocols.wire.messages import DEFAULT_DEADLINE

RECONNECT_SECONDS = 0.5


def find_system(talk: Discovery, timeout: float = FIND, retry: bool = False) -> Call[None]:
    """Find the nodes, asking each for at most `timeout` seconds. Raises Unavailable.

    Without `retry`, it fails at once if no node accepts a connection. If one does but is slow, it tries again with
    twice the timeout, until the conversation's deadline.
    """
    with sending.get()() as patience:
        yield from _search(talk, timeout, retry, talk.now() + deadline_with(talk, patience))


def deadline_with(talk: Discovery, patience: float) -> float:
    """Return the seconds for one call. `patience` extends the default, but not even the same number from a user."""
    return max(talk.deadline, patience) if talk.deadline is DEFAULT_DEADLINE else talk.deadline


def _search(talk: Discovery, timeout: float, retry: bool, ends: float) -> Call[None]:
    while True:
        problems: list[DidaError] = []
        try:
            return (yield from _noting(talk.find(timeout=timeout), problems))
        except Unavailable:
            retry |= any(map(is_slow, problems))
            left = ends - talk.now() - RECONNECT_SECONDS
            if not retry or left <= 0:
                raise
        yield Pause(RECONNECT_SECONDS)
        silent = sum(is_slow(each) or "host_is_down" in each.object for each in problems)
        timeout = min(2 * timeout, left / max(1, silent))  # they are asked in turn


def _noting(call: Call[None], problems: list[DidaError]) -> Call[None]:
    """Carry out a call, and append the errors of its requests to a list."""
    try:
        step = next(call)
        while True:
            try:
                reply = yield step
            except DidaError as problem:
                problems.append(problem)
                step = call.throw(problem)
            else:
                step = call.send(reply)
    except StopIteration:
        return
