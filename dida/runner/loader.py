"""Finds and calls operators in this process, which is a worker with its own folder or a runner.

Whatever an operator does ends in its output or in a `StepFailed`. The text of that is the reason, to be read after the
words "AddOperator at position 0 on w1".
"""

from __future__ import annotations

import asyncio
import os
import traceback
from typing import Any

from twisted.python.failure import Failure

from dida.chains.texts import NotAnOutput, Raised, output_of, raised
from dida.chains.worker.effects import StepFailed
from dida.errors import DidaError
from dida.functions.definition import Stop, is_final
from dida.functions.exception_groups import drop_tracebacks
from dida.protocols.shortage import Lacking, lack_of
from dida.runner.code.loading import BrokenFile, FolderMissing
from dida.runner.code.source import Code
from dida.runner.loops import Loop, Loops
from dida.runner.policy import ExecutionPolicy
from dida.runner.threads import Threads, TimedOut

RESULTS = ("Deferred", "coroutine", "Future")
"""What calls return whose results come later."""
STUCK_IMPORTS = 50
"""Files of operators whose import may never end, before no other one is loaded."""
ASYNCIO_TEXTS = ("no running event loop", "no current event loop", "await wasn't used with future")
"""Texts of asyncio's errors where no loop runs."""


class CodeLacking(StepFailed):
    """This worker cannot download or import deployed code. Others have imported it, so the step is passed on."""

    def __init__(self, code: str, why: str) -> None:
        self.lack = f"deployment {code}"
        self.why = why
        super().__init__(f"could not be loaded from deployment {code}: {why}")


class InProcess:
    """The import thread and the event loops of this process. `timeout` is --operator-timeout, in seconds."""

    def __init__(self, reactor: Any, timeout: float) -> None:
        self.timeout = timeout
        self.loops = Loops(reactor)
        self.loading = Threads(reactor, 1, spare=STUCK_IMPORTS)  # reading and executing files may take a while

    def stop(self) -> None:
        """Let idle threads end."""
        self.loading.stop()
        self.loops.stop()

    async def find(self, name: str, left: float, code: Code, deployment: str = "") -> type[Any]:
        """Return the class of that name. Raises StepFailed."""
        try:
            limit = min(left, self.timeout)
            kind = await self.loading.run(lambda: code.find(name), limit, limit)
        except Lacking as problem:
            raise lacking(problem.what) from None
        except DidaError as problem:
            if deployment and isinstance(problem, BrokenFile | FolderMissing):
                raise CodeLacking(deployment, str(problem)) from None
            raise StepFailed(f"could not be loaded: {problem}") from None
        except (OSError, MemoryError) as problem:
            raise lacking(lack_of(problem) or "the resources to read a file") from None
        if isinstance(kind, TimedOut):
            text = "its file, or another one, takes too long to import; fix it and restart this worker"
            raise StepFailed(f"could not be loaded in time: {text}")
        found: type[Any] = kind
        return found

    def loop_for(self, policy: ExecutionPolicy) -> Loop | None:
        """Return the loop on which an operator is executed, if its class wants one. Raises StepFailed."""
        if not policy.loop or policy.isolation == "process":
            return None
        if not policy.asynchronous:
            raise StepFailed('has loop = "asyncio", which is for async def process_record')
        try:
            loop = self.loops.current()
        except (OSError, MemoryError, RuntimeError) as problem:
            raise lacking(lack_of(problem) or "the resources to start an asyncio loop") from None
        if loop is None:
            raise StepFailed(f"found {self.loops.blocked} asyncio loops blocked: operators must not block their loop")
        return loop


def check_origin(code: Code, name: str, path: str) -> None:
    """Raise StepFailed if the caller means another operator of that name than the one that was found."""
    try:
        code.check_origin(name, path)
    except DidaError as problem:
        raise StepFailed(f"was not executed: {problem}") from None


def split_result(result: Any) -> tuple[Any, BaseException | None]:
    """Return the result of an operator and its exception. Does not raise: GeneratorExit would end a coroutine here."""
    if not isinstance(result, Failure):
        return result, None
    result.tb = None  # the exception has it too, until `outcome_of` drops it
    return None, result.value


def outcome_of(kind: type[Any], policy: ExecutionPolicy, output: Any, problem: BaseException | None) -> Any:
    """Return what an operator has returned, or the `Stop` that it has raised. Otherwise raise StepFailed."""
    if problem is None or isinstance(problem, Stop):
        return output if problem is None else problem
    if isinstance(problem, StepFailed):
        raise problem
    if isinstance(problem, Lacking):
        raise lacking(problem.what)
    described = raised(problem)
    hint = about_await(problem, described.text)
    if not policy.loop:
        hint = hint or about_asyncio(problem, described.text)
    drop_tracebacks(problem)
    raise has_raised(described, is_final(kind, problem), hint)


def output_from(outcome: Any, unanswered: int) -> str | Stop:
    """Return the output of a step that has ended with so many storage calls unanswered. Raises StepFailed."""
    if unanswered:
        raise StepFailed(f"returned before {unanswered} of its storage calls were answered: await them")
    try:
        return Stop(output_of(outcome.output)) if isinstance(outcome, Stop) else output_of(outcome)
    except NotAnOutput as wrong:
        raise StepFailed(str(wrong)) from None


def lacking(what: str) -> StepFailed:
    """Return the failure of a step that another worker may be able to execute."""
    failed = StepFailed(f"was not executed: the worker lacks {what}")
    failed.lack = what
    return failed


def about_await(problem: BaseException, text: str) -> str:
    """Return a hint for an operator that has used what a call returns before its result is there."""
    early = isinstance(problem, AttributeError | TypeError) and any(f"'{kind}' object" in text for kind in RESULTS)
    return ": await the call, its result comes later" if early else ""


def about_asyncio(problem: BaseException, text: str) -> str:
    """Return a hint for an operator off the asyncio loop that failed because it uses asyncio, or a library on it."""
    frames = traceback.extract_tb(problem.__traceback__)
    last = frames[-1].filename if frames else ""
    if (
        os.path.dirname(last) == os.path.dirname(asyncio.__file__)
        or any(known in text for known in ASYNCIO_TEXTS)
        or type(problem).__module__.partition(".")[0] in ("sniffio", "anyio")
    ):
        return ': give the class loop = "asyncio", and write async def process_record'
    return ""


def has_raised(problem: Raised, final: bool, hint: str = "") -> StepFailed:
    """Return the failure of a step whose operator has raised."""
    failed = StepFailed(problem.reason + hint)
    failed.final = final
    failed.error = problem.kind, problem.text
    failed.trace = "" if problem.coded else problem.trace
    return failed
