"""What becomes of a run, for its client."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, TypeVar

from msgspec import Struct

from dida import errors
from dida.errors import DidaError, Unavailable, Unreachable
from dida.wire.runs import Run

T = TypeVar("T")


class Outcome(Struct, frozen=True, weakref=True):
    """The end of a run."""

    id: str
    state: str
    """`done` or `failed`."""
    output: str
    """That of the last operator; empty if the run has failed."""
    reason: str
    """Why it has failed; empty if it has not."""
    members: Mapping[str, Any]
    """The steps, the milliseconds, and what else the reply to `result` has (docs/reference/protocol.md)."""

    @property
    def steps(self) -> list[dict[str, Any]]:
        """The steps that have ended: operator, worker, output, ms, records …"""
        steps: list[dict[str, Any]] = self.members.get("steps", [])
        return steps

    @property
    def ms(self) -> float:
        """Milliseconds from the beginning to the end."""
        return float(self.members.get("ms", 0.0))

    @property
    def shown(self) -> dict[str, Any]:
        """All of it in one object, as programs get it."""
        text = {"output": self.output} if not self.reason else {"reason": self.reason}
        rest = {name: value for name, value in self.members.items() if name not in ("run", "after")}
        return {"run": self.id, "state": self.state, **text, **rest}


class RunFailed(Exception):
    """A run has failed: `operator` at `position` on `worker`, for that `reason`."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(f"{outcome.id} failed: {outcome.reason}")
        self.outcome = outcome
        self.reason = outcome.reason
        self.operator: str = outcome.members.get("operator", "")
        self.position: int | None = outcome.members.get("position")
        self.worker: str = outcome.members.get("worker", "")


class Started(Struct, eq=False, weakref=True):
    """A run that was started, or that somebody else has started: then there is no `request`."""

    id: str
    request: Run | None = None
    repeated: bool = False
    """True if the request's id was known: it has started nothing."""
    outcome: Outcome | None = None


def windowed(started: Iterator[T], size: int, waiting: deque[T]) -> Iterator[T]:
    """Yield runs in order, keeping up to `size` started ones in `waiting`.

    If starting one raises, those that were started are yielded first.
    """
    try:
        for run in started:
            waiting.append(run)
            if len(waiting) >= size:
                yield waiting.popleft()
    except Exception:
        yield from windowed(iter(()), size, waiting)
        raise
    while waiting:
        yield waiting.popleft()


def may_have_begun(problem: DidaError) -> bool:
    """Return True if a run may have been started in spite of this error."""
    if isinstance(problem, Unavailable):
        return not isinstance(problem, Unreachable)  # the connection broke before the reply came
    return problem.code in (errors.TIMED_OUT, errors.UNKNOWN_OUTCOME)
