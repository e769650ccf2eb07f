"""Describes how an attempt has failed.

The reason is written to be read after words such as "AddOperator at position 0 on w1".
"""

from __future__ import annotations

import os
import sys
import traceback

from dida.base.failure_kinds import FailureKind
from dida.errors import Unavailable
from dida.functions.definition import Definition, is_final
from dida.functions.expected import is_expected, wants_retry
from dida.functions.output import NotAnOutput
from dida.functions.retry import Continue, Unsettled, requested_wait, requests_hold
from dida.functions.texts import RETRY_REQUESTED, raised
from dida.process.shortage import Lacking
from dida.protocols.wire.reasons import WaitKind
from dida.worker.core.effects import StepFailed
from dida.worker.runner.messages import Failed
from dida.worker.runner.policy import ExecutionPolicy, Operator
from dida.worker.runner.quoted_errors import without_quoted_errors

AWAITABLES = ("Deferred", "coroutine", "Future")
"""The type names in an error message that suggest a missing `await`."""
ASYNCIO_TEXTS = ("no running event loop", "no current event loop", "await wasn't used with future")
"""Fragments of the errors that asyncio raises when no event loop is running."""


class UnawaitedCalls(RuntimeError):
    """A step has returned while some of its storage calls were still in flight."""

    def __init__(self, count: int) -> None:
        super().__init__(f"returned before {count} of its storage calls were answered: await them")


class CodeLacking(StepFailed):
    """This worker cannot get a deployment ready, for example because its download or its import has failed.

    Other workers might succeed, so the step may be passed on to them.
    """

    wait_kind = WaitKind.IMPORT

    def __init__(self, code: str, why: str) -> None:
        self.lack = f"deployment {code}"
        self.why = why
        super().__init__(f"could not be loaded from deployment {code}: {why}", kind=FailureKind.IMPORT)


def lacking(what: str) -> StepFailed:
    """Return the error for a step that cannot run because this worker lacks the resource `what`.

    Another worker may be able to execute the step.
    """
    failed = StepFailed(f"was not executed: the worker lacks {what}", kind=FailureKind.NO_WORKER)
    failed.lack = what
    return failed


def refusal_of_turn(why: str, wait_kind: str) -> Unavailable:
    """Return the error with which a worker refuses to run a workflow's code for now.

    The leader sends the request again later. If an import is the cause, the error says so in its `wait` field.
    """
    refusal = Unavailable(why)
    if wait_kind == WaitKind.IMPORT:
        refusal.object = {"wait": wait_kind}
    return refusal


def failure_of(problem: BaseException, operator: Operator) -> Failed:
    """Return the failure of an attempt that has ended with an exception."""
    if isinstance(problem, Continue):
        return Failed(
            problem.why, retry_after=problem.after, continuation=problem.continuation, wait_kind=WaitKind.REQUESTED
        )
    if isinstance(problem, Unsettled):
        return Failed(problem.why, retry_after=problem.after, wait_kind=WaitKind.DATABASE)
    wait = requested_wait(problem)
    if wait is not None:
        kind = WaitKind.HOLDING if requests_hold(problem) else WaitKind.REQUESTED
        return Failed(f"{RETRY_REQUESTED} {wait:.10g} s", retry_after=wait, wait_kind=kind)
    if isinstance(problem, NotAnOutput | UnawaitedCalls):
        return Failed(str(problem), kind=FailureKind.INVALID_OUTPUT)
    if isinstance(problem, Lacking):
        problem = lacking(problem.what)
    if isinstance(problem, StepFailed):
        return Failed(
            str(problem),
            problem.lack,
            problem.final,
            problem.error,
            problem.trace,
            kind=problem.kind,
            expected=problem.expected,
            skipped_body=problem.skipped_body,
            error_start=problem.error_start,
        )
    if type(problem).__module__ == "asyncio.exceptions" and type(problem).__name__ == "CancelledError":
        problem.args = problem.args or ("it cancelled its own task",)
    described, target = raised(problem), operator.target
    if not (isinstance(target, Definition) and target.spec.sensitive):  # its own is hidden, and a runner may read it
        described = without_quoted_errors(described, problem)
    hint = _about_await(problem, described.text) or _about_asyncio(problem, described.text, operator.policy)
    final, expected = is_final(target, problem), False
    if isinstance(target, Definition) and is_expected(problem, target.expected):
        final, expected = final or not wants_retry(problem, target.expected, target.options["retry_on"]), True
    return Failed(
        described.reason + hint,
        final=final,
        error=(described.kind, described.text),
        trace="" if described.coded else described.trace,
        kind=described.failure_kind,
        expected=expected,
        error_start=described.error_start,
    )


def _about_await(problem: BaseException, text: str) -> str:
    """Return a hint to add `await`, if the error suggests that one is missing. Otherwise return ""."""
    early = isinstance(problem, AttributeError | TypeError) and any(f"'{kind}' object" in text for kind in AWAITABLES)
    return ": await the call, its result comes later" if early else ""


def _about_asyncio(problem: BaseException, text: str, policy: ExecutionPolicy) -> str:
    """Return a hint for an operator that has used asyncio, or a library on it, where no asyncio loop runs."""
    if policy.loop or not _is_from_asyncio(problem, text, policy.asynchronous):
        return ""
    if not policy.is_function:
        return ': give the class loop = "asyncio", and write async def process_record'
    return ': remove loop="twisted"' if policy.asynchronous else ": make the function an async def"


def _is_from_asyncio(problem: BaseException, text: str, asynchronous: bool) -> bool:
    if any(known in text for known in ASYNCIO_TEXTS) or type(problem).__module__.partition(".")[0] == "sniffio":
        return True
    if not asynchronous or "asyncio" not in sys.modules:  # a `def` step may well run a loop of its own
        return False
    frames = traceback.extract_tb(problem.__traceback__)
    in_asyncio = bool(frames) and os.path.dirname(frames[-1].filename) in sys.modules["asyncio"].__path__
    return in_asyncio or type(problem).__module__.partition(".")[0] == "anyio"
