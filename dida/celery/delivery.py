"""One delivery of a message to a task.

Celery's `Request` decides what an ending means, and its tracer calls the task, just as in Celery's worker. This module
takes the place of the pool and of the broker, and turns what they would be told into the end of a step.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from threading import Timer, get_ident
from typing import Any, NoReturn

from attrs import evolve
from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.app.task import Context as RequestContext
from celery.app.trace import build_tracer
from celery.backends.base import DisabledBackend
from celery.exceptions import (
    Ignore,
    Reject,
    SoftTimeLimitExceeded,
    TaskRevokedError,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.result import denied_join_result
from celery.utils.imports import symbol_by_name
from celery.utils.saferepr import saferepr
from celery.utils.time import maybe_iso8601
from celery.worker import state
from kombu.utils import json

from dida.celery import replacements
from dida.celery.direct import DIRECT, STAMP
from dida.celery.message import TaskMessage
from dida.celery.transport import holds_back
from dida.celery.worker import worker_of
from dida.chains.texts import MAX_TRACE, bounded, raised
from dida.chains.worker.effects import StepFailed
from dida.functions.beginning import begin
from dida.functions.context import Context, link_of_context
from dida.functions.large import stored
from dida.functions.retry import Continue
from dida.protocols.clock import monotonic
from dida.wire.runs import Continuation

MAX_SHOWN = 16_384
"""The most characters of a result that its run keeps, unless the run's caller needs it."""
BEGUN_BEFORE = "the task had begun on a worker that was lost, and without acks_late it must not begin again"


class Delivery:
    """One attempt at a task's step."""

    def __init__(self, task: Any, message: TaskMessage, context: Context) -> None:
        self._task = task
        self._message = message
        self._context = context
        self._worker = worker_of(task.app)
        self._retry: tuple[TaskMessage, str] | None = None
        self._is_requeued = False

    def execute(self) -> str:
        """Return the step's output. Raises Continue for a retry, and StepFailed if the task has failed."""
        if STAMP in self._message.properties:
            return replacements.outcome(self._task.app, self._message, self._context)
        request = self._receive()
        token = holds_back.set(self._hold_retry)
        try:
            return self._execute(request)
        finally:
            holds_back.reset(token)
            state.task_ready(request)

    def _receive(self) -> Any:
        """Return Celery's request. A message that cannot be read fails its task."""
        task, message = self._task, self._message
        is_redelivered = self._context.attempt > 1 + (message.headers.get("retries") or 0)
        try:
            received = message.as_received(self._worker.accept, is_redelivered)
            kind = symbol_by_name(task.Request)
            return kind(received, on_reject=self._on_reject, hostname=self._worker.hostname, app=task.app, task=task)
        except Exception as problem:  # noqa: BLE001 - deserializing may run the application's code
            task.backend.mark_as_failure(message.id, problem, request=RequestContext(message.headers))
            self._fail(problem)

    def _execute(self, request: Any) -> str:
        task = self._task
        hard_limit = request.time_limits[0] or task.time_limit
        kind, description = link_of_context(self._context).ending or ("", "")
        if kind == "timeout":
            return self._after_timeout(request, hard_limit)
        if kind:
            return self._after_loss(request, description.replace("the step", "the task", 1))
        if request.expires:
            self._check_expiry(request)
        if signals.task_received.receivers:
            signals.task_received.send(sender=self._worker, request=request)
        if not begin(self._context, hard_limit, is_repeatable=bool(task.acks_late)):
            return self._after_loss(request, BEGUN_BEFORE)
        request.on_accepted(os.getpid(), monotonic())
        try:
            value, problem = self._trace(request)
        except Exception as outside_body:  # noqa: BLE001 - a pool would pass it to the request, too
            with suppress(Exception):  # the result backend may be what has failed, and the task must not repeat
                request.on_failure(ExceptionInfo(), return_ok=isinstance(outside_body, Reject))
            value, problem = None, outside_body
        except BaseException as fatal:
            if not (self._worker.has_started or isinstance(fatal, SystemExit)):
                raise  # it is meant for the test
            return self._after_loss(request, f"the task raised {fatal!r}")
        return self._conclude(value, problem)

    def _check_expiry(self, request: Any) -> None:
        if self._message.expires_before_eta:
            request.expires = request.expires.replace(year=2000)
        if request.revoked():
            state.revoked.discard(request.id)  # a later message may have the same id
            _fail_successors(request, TaskRevokedError("expired"))
            self._fail(TaskRevokedError("expired"))

    def _trace(self, request: Any) -> tuple[Any, BaseException | None]:
        """Call the task. Return its result, or else Celery's `ExceptionInfo` and the exception."""
        task, worker = self._task, self._worker
        if task.__trace__ is None or not worker.has_started:  # a test may have patched the task
            task.__trace__ = build_tracer(task.name, task, task.app.loader, worker.hostname, app=task.app)
        args, kwargs, embedded = request.message.payload
        members = {**request.request_dict, "is_eager": False, **(embedded or {})}
        soft_limit = request.time_limits[1] or task.soft_time_limit
        with ExitStack() as surroundings:
            if worker.is_pooled:
                surroundings.enter_context(denied_join_result())
            if worker.is_pooled and soft_limit:
                surroundings.enter_context(_soft_limit(request, soft_limit))
            value, info, seconds, text = task.__trace__(request.id, args, kwargs, members)
        with suppress(MemoryError):  # Celery's worker ends at that
            request.on_success((1, value, seconds) if info else (0, text, seconds))
        return value, info.retval if info else None

    def _after_timeout(self, request: Any, seconds: float) -> str:
        problem = TimeLimitExceeded(seconds)
        request.on_timeout(False, seconds)
        if not hasattr(self._task, "acks_on_timeout"):  # before Celery 5.7, only this sends `task_failure`
            request.on_failure(_info_of(problem))
        return self._conclude(None, problem)

    def _after_loss(self, request: Any, description: str) -> str:
        meta = _stored_success(request)
        if meta is not None and not self._is_from_earlier_run(meta):
            return self._conclude(meta["result"], None)
        problem = WorkerLostError(f"Worker exited prematurely: {description}.")
        request.on_failure(_info_of(problem))
        if meta is not None and self._task.acks_late and self._task.reject_on_worker_lost:
            self._is_requeued = True  # Celery takes the earlier success for this run's
        return self._conclude(None, problem)

    def _is_from_earlier_run(self, meta: dict[str, Any]) -> bool:
        """Return True for the result of another message that had the same id."""
        ended = maybe_iso8601(meta.get("date_done"))
        return bool(ended and ended.tzinfo and ended < self._context.started_at)

    def _hold_retry(self, message: TaskMessage, queue: str) -> bool:
        own = self._message
        is_later = (message.headers.get("retries") or 0) > (own.headers.get("retries") or 0)
        if self._retry is not None or not is_later or (message.id, message.name) != (own.id, own.name):
            return False
        self._retry = message, queue
        return True

    def _on_reject(self, logger: object, errors: object, requeue: bool) -> None:
        self._is_requeued = requeue

    # --- the end of the step ----------------------------------------------------------------------

    def _conclude(self, value: Any, problem: BaseException | None) -> str:
        message = self._message
        is_direct = bool(message.headers.get(DIRECT))
        why = raised(problem).reason if problem else "asked for a retry"
        if self._retry is not None:
            retry, queue = self._retry
            if is_direct:  # its caller has chosen the queue
                self._continue(evolve(retry, headers={**retry.headers, DIRECT: True}), retry.delay(), why)
            self._continue(retry, retry.delay(), why, queue, retry.priority)
        if self._is_requeued:
            message.properties.setdefault("delivery_info", {})["redelivered"] = True
            self._continue(message, 0.0, why)
        if isinstance(problem, Ignore):
            if STAMP in message.properties:
                self._continue(message, replacements.FIRST_LOOK, replacements.WAITING)
            if problem.args == ("Replaced by new task",):
                return "null"
            if not replacements.is_last(message):
                replacements.report_failure(self._task.app, message, "Ignore", f"{message.name} has ended its canvas")
            value = None
        elif problem is not None:
            self._fail(problem, value.traceback if isinstance(value, ExceptionInfo) else "")
        if not (is_direct or replacements.is_last(message)):
            return _shown(value)
        try:
            output: str = json.dumps(value)
        except (TypeError, ValueError) as error:
            self._fail(TypeError(f"the result cannot be given to the task's caller: {error}"))
        replacements.report_result(self._task.app, message, output)
        return output

    def _continue(
        self, message: TaskMessage, seconds: float, why: str, queue: str = "", priority: int | None = None
    ) -> NoReturn:
        input = stored(link_of_context(self._context), message.encode())
        raise Continue(seconds, Continuation(input, queue, priority), why)

    def _fail(self, problem: BaseException, trace: str = "") -> NoReturn:
        described = raised(problem)
        replacements.report_failure(self._task.app, self._message, described.kind, described.text)
        failed = StepFailed(described.reason)
        failed.final = True
        failed.error = described.kind, described.text
        failed.trace = bounded(trace.rstrip(), MAX_TRACE)
        raise failed from problem


def record_ending(app: Any, message: TaskMessage, context: Context) -> None:
    """Tell Celery about a task whose run has ended without it, so that nobody waits for its result for ever."""
    kind, description = link_of_context(context).ending or ("cancelled", "")
    worker = worker_of(app)
    task = app.tasks.get(message.name) or app.tasks["celery.accumulate"]  # any task has the application's backend
    problem = WorkerLostError(description) if kind == "failed" else TaskRevokedError("revoked")
    replacements.report_failure(app, message, type(problem).__name__, str(problem))
    try:
        received = message.as_received(worker.accept, False)
        request = symbol_by_name(task.Request)(received, hostname=worker.hostname, app=app, task=task)
    except Exception:  # noqa: BLE001 - its body cannot be read, so only its own state can be recorded
        task.backend.mark_as_revoked(message.id, "revoked")
        return
    if kind != "cancelled" and _stored_success(request) is not None:
        return
    if kind == "failed":
        request.on_failure(_info_of(RuntimeError(f"DIDA could not run the task: {description}")))
        return
    if kind == "interrupted":
        request.on_failure(_info_of(Terminated(int(signal.SIGKILL))))
    else:
        request._announce_revoked("revoked", False, None, False)
    _fail_successors(request, problem)


def _fail_successors(request: Any, problem: Exception) -> None:
    """Call the errbacks of a revoked task, and end the rest of its chain. Its own chord has been told."""
    rest = RequestContext(vars(request._context), chord=None)
    request.task.backend.mark_as_failure(
        request.id, problem, request=rest, store_result=request.store_errors, state=states.REVOKED
    )


def _stored_success(request: Any) -> dict[str, Any] | None:
    """Return what the backend has about a task that succeeded just before it was lost, and tell its chord."""
    backend = request.task.backend
    if request.ignore_result or isinstance(backend, DisabledBackend):
        return None
    meta: dict[str, Any] = backend.get_task_meta(request.id, cache=False)
    if meta["status"] != states.SUCCESS:
        return None
    counts_each_part_once = str(backend.as_uri()).startswith(("dida", "redis", "sentinel"))
    if request.chord and counts_each_part_once:
        backend.on_chord_part_return(request._context, states.SUCCESS, meta["result"])
    return meta


def _shown(value: object) -> str:
    with suppress(Exception):  # encoding may run the application's code
        if len(text := json.dumps(value)) <= MAX_SHOWN:
            return str(text)
    return str(json.dumps(saferepr(value, 1024)))


def _info_of(problem: BaseException) -> ExceptionInfo:
    try:
        raise problem
    except type(problem):
        return ExceptionInfo()


@contextmanager
def _soft_limit(request: Any, seconds: float) -> Iterator[None]:
    """Raise Celery's exception in the main thread. Like Celery, this leaves SIGALRM to the task."""

    def interrupt(number: int, frame: object) -> None:
        if is_running:
            request.on_timeout(True, seconds)
            raise SoftTimeLimitExceeded

    is_running = True
    signal.signal(signal.SIGUSR1, interrupt)
    timer = Timer(seconds, signal.pthread_kill, (get_ident(), signal.SIGUSR1))
    timer.start()
    try:
        yield
    finally:
        is_running = False
        timer.cancel()
