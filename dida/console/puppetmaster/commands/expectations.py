"""Commands that wait: `wait`, and `expect` and `expect-run`, which make a script a test.

An expectation waits, up to a deadline, until it holds or no longer can. The commands queued after it wait too, but new
nodes start at once. A run whose failure is expected does not make its line fail.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

from attrs import frozen
from twisted.internet.task import deferLater

from dida.client.storage.storage_client import StorageClient
from dida.console import fields
from dida.console.puppetmaster.client_runs import ClientRun
from dida.console.puppetmaster.commands.base import Command, Execution
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.refusals import no_client
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.syntax import Line
from dida.console.tables import printable
from dida.console.words import Word, as_string, end_of_json, literal_words, words_of
from dida.errors import LOST_UPDATE, NO_SUCH_RECORD, DidaError, UserError, plain

EXPECT_TIME = 10.0
"""Time-out for a record to get the expected value, in seconds."""
POLL_INTERVAL = 0.1
"""The seconds between two checks of an expectation."""


class _Expectation(Command):
    """Base class of `expect` and `expect-run`, whose last argument is free text.

    Quotes in that text are taken literally if the text is a JSON object or array, or if they are unbalanced.
    """

    @classmethod
    def split(cls, text: str) -> list[Word]:
        words, at = words_of(text), len(cls.usage.split()) - 1
        if at >= len(words):
            return super().split(text)
        start = words[at].start
        if text[start] in "{[" and (end := end_of_json(text, start)):
            return words[:at] + literal_words(text[:end], start, comments=False)
        return words[:at] + literal_words(text, start) if words[-1].problem else words


@frozen
class ExpectCommand(_Expectation):
    usage = "expect KEY VALUE…"
    about = "wait until a record has a value; fails after 10 s"
    details = "The value that was found instead is shown."
    examples = ("expect 13 success",)
    requires = ("storage",)
    key: str
    value: str

    async def execute(self, context: Context, line: Line) -> None:
        key, value = self.key, self.value
        reactor = context.cluster.reactor
        seconds = min(EXPECT_TIME, context.cluster.deadline)
        began = reactor.seconds()
        client = context.storage.client()
        while True:
            left = began + seconds - reactor.seconds()
            found, why = await self._found(client, max(left, POLL_INTERVAL))
            if found == value:
                break
            if left <= 0:
                raise UserError(difference(f"not within {seconds:g} s", value, why if found is None else found))
            await deferLater(reactor, min(POLL_INTERVAL, left))
        context.say(printable(f"expected {key} {value}  {(reactor.seconds() - began) * 1000:.0f} ms"))

    async def _found(self, client: StorageClient, seconds: float) -> tuple[str | None, str]:
        """Return the record's value, or None and why there is none."""
        try:
            return (await client.read_as(client.seen, self.key, None, seconds)).value, ""
        except DidaError as problem:
            return None, "no such record" if problem.code in (NO_SUCH_RECORD, LOST_UPDATE) else plain(problem)


@frozen
class ExpectRunCommand(_Expectation):
    usage = "expect-run LAST done OUTPUT…"
    about = "wait for a run's end; or: expect-run NUMBER failed REASON"
    details = (
        "LAST is the run of the last client command, a number N that of the N-th. Without OUTPUT, any output is right."
        " REASON is a part of the reason of a failed run, which then does not count as failed."
    )
    examples = ("expect-run LAST done 4", "expect-run 2 failed no-such-record")
    which: Annotated[int, fields.client_number]
    """The number of the `client` or `run` command whose run is meant, from 1. 0 means the latest one before this."""
    state: Annotated[str, fields.outcome]
    text: str | None = None
    """The expected output, or a substring of the expected failure reason. If None, anything matches."""

    def check(self, state: ScriptState) -> None:
        if self.which > state.clients or not state.clients:
            raise no_client(self.which)

    def prepare(self, context: Context, line: Line) -> Execution:
        return partial(self._expect, context, context.runs.expected(self.which))

    async def _expect(self, context: Context, run: ClientRun) -> None:
        state, text = self.state, self.text
        deadline = context.cluster.deadline
        await run.ended.wait().addTimeout(deadline, context.cluster.reactor, lambda result, seconds: None)
        if not run.ended.happened:
            raise UserError(f"the run of {run.line} has not ended within {deadline:g} s")
        right = text is None or (run.text == text if state == "done" else text in run.text)
        if run.state != state or not right:
            expected, found = state if text is None else f"{state} {text or as_string(text)}", f"{run.state} {run.text}"
            raise UserError(difference(f"the run of {run.line} had a different outcome", expected, found))
        context.work.forgive(run.line)
        context.say(printable(f"expected {run.run or 'no run'} {run.state} {run.text}"))


@frozen
class WaitCommand(Command):
    usage = "wait MS"
    about = "sleep before the next command"
    details = "Commands that are typed meanwhile are executed after it. Ctrl-C drops it."
    examples = ("wait 1000",)
    suggested_for = ("sleep",)
    aliases = ("wait_interval",)
    holds = True
    milliseconds: fields.Milliseconds

    async def execute(self, context: Context, line: Line) -> None:
        reactor, seconds = context.cluster.reactor, self.milliseconds / 1000
        context.waits_until = reactor.seconds() + seconds
        try:
            await deferLater(reactor, seconds)
        finally:
            context.waits_until = None


def difference(problem: str, expected: str, found: str) -> str:
    """Return an error message with the expected and the found text on separate lines.

    A caret marks the first difference, unless that is near the start.
    """
    same = next((at for at, (a, b) in enumerate(zip(expected, found, strict=False)) if a != b), None)
    at = min(len(expected), len(found)) if same is None else same
    mark = "" if at < 8 else "\n         " + " " * at + "^"
    return f"{problem}\nexpected {expected}\nfound    {found}{mark}"
