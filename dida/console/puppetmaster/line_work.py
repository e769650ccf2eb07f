"""Tracks the background work that the lines of a console script have started, and which lines have failed."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Protocol, TypeVar, cast

from attrs import define, field
from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.logger import Logger

from dida.console.style import BAD, Page
from dida.console.syntax import Line
from dida.console.tables import counted, numbered, printable
from dida.errors import DidaError, plain

_T = TypeVar("_T")
_log = Logger("dida.puppetmaster.line_work")


class Output(Protocol):
    """The console on which commands print."""

    page: Page

    def say(self, text: str) -> None:
        """Print a line."""

    def progress(self, text: str) -> None:
        """Keep this text in the last line of the terminal; an empty text removes it."""


@define
class Counts:
    """Statistics of the commands and runs that have been executed so far."""

    commands: int = 0
    runs: int = 0
    done: int = 0
    failed: list[Line] = field(factory=list)
    """The script lines that have failed, without duplicates. `expect-run` removes a line whose failure it expects."""
    going_on: int = 0
    """The number of runs from `client` and `run` commands that are still in progress. Runs of `map` do not count."""


class LineWork:
    """Runs the background work of script lines. If the work raises DidaError, its line fails."""

    def __init__(self, output: Output) -> None:
        self.counts = Counts()
        self._output = output
        self._open: dict[Deferred[None], Line] = {}
        self._ended = False

    def begin(self, line: Line, work: Coroutine[Any, Any, None]) -> Deferred[None]:
        """Start a coroutine on behalf of a script line, and return a Deferred that fires when it has finished."""
        going_on = Deferred.fromCoroutine(self._guarded(line, work))
        if not going_on.called:
            self._open[going_on] = line
            going_on.addBoth(lambda result: self._open.pop(going_on, None) and None)
        return going_on

    async def _guarded(self, line: Line, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except CancelledError:
            pass
        except DidaError as problem:
            self.fail(line, plain(problem))
        except Exception:  # noqa: BLE001 - a bug: the log has it, the line has failed, the others go on
            _log.failure("a command ended in a bug: {line}", line=str(line))
            self.fail(line, "a bug in the puppetmaster; its log has the details")

    def fail(self, line: Line, problem: str) -> None:
        """Record that a script line has failed, and print why. Does nothing after `close`."""
        if self._ended:
            return
        if line not in self.counts.failed:
            self.counts.failed.append(line)
        text = "\n  ".join(printable(part) for part in f"{line}: {problem}".split("\n"))
        self._output.say(self._output.page.paint(BAD, text))

    def forgive(self, line: Line) -> None:
        """Count a line as not failed: its failure was expected."""
        if line in self.counts.failed:
            self.counts.failed.remove(line)

    async def wait(self) -> None:
        """Wait until all work is done, also work that begins meanwhile."""
        while self._open:
            await DeferredList([copied(work) for work in self._open])

    def cancel(self, problem: str, fails: Callable[[Line], bool] = lambda line: True) -> None:
        """Cancel all work, and fail the lines for which `fails` returns True, with `problem` as the reason."""
        for work, line in list(self._open.items()):
            if fails(line):
                self.fail(line, problem)
            work.cancel()

    def close(self) -> None:
        """Print no more failures."""
        self._ended = True

    def summary(self) -> str:
        """Return a one-line summary of the commands, runs and failures so far."""
        counts = self.counts
        text = f"{counted(counts.commands, 'command')}, {counted(counts.runs, 'run')}: {counts.done} done"
        failed = [line.number for line in counts.failed]
        return f"{text}; failed: {numbered('line', failed)}" if failed else f"{text}, none failed"


def copied(work: Deferred[Any]) -> Deferred[None]:
    """Return a Deferred that fires when `work` does, whatever the result, so that several callers can wait for it."""
    copy: Deferred[None] = Deferred()

    def done(result: Any) -> Any:
        if not copy.called:
            copy.callback(None)
        return result

    work.addBoth(done)
    return copy


async def all_of(work: Iterable[Coroutine[Any, Any, _T]]) -> list[_T]:
    """Run coroutines concurrently and return their results. An error is raised only once all have ended."""
    outcomes = await DeferredList([Deferred.fromCoroutine(each) for each in work], consumeErrors=True)
    for success, result in outcomes:
        if not success:
            raise cast(Any, result).value
    return [result for _, result in outcomes]
