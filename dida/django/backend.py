"""The backend of Django's Tasks API. Each call of a task is a durable run of one step."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from asgiref.sync import sync_to_async
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from msgspec.structs import replace

from dida.client.results import RunStatus
from dida.client.sync import Client
from dida.django import api
from dida.django.arguments import Parameters, TaskCall, enqueued_call
from dida.django.client import Options, connected, read_options, test_client
from dida.django.registry import find_task, operator_name
from dida.django.results import new_result, result_of
from dida.errors import BadRequest, Forbidden, InvalidValue, NoSuchOperator, NoSuchRun, Unavailable, UserError, shown
from dida.functions.definition import on_direct_call
from dida.functions.warnings import collector
from dida.ledger.jobs import NO_QUEUE
from dida.protocols.clock import monotonic
from dida.wire.durable import ChangeQueue
from dida.wire.settings import build

MAX_ID = 200


class Backend(api.BaseTaskBackend):  # type: ignore[misc]
    """Runs Django's tasks on DIDA. Its `OPTIONS` are `url`, `timeout`, `tls` and `token`.

    `enqueue` and `get_result` raise a `dida.DidaError` if the system refuses, or does not answer within the timeout.
    """

    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    def enqueue(self, task: Any, args: Iterable[Any], kwargs: Mapping[str, Any]) -> Any:
        """Store a run of the task, and return its result as it is then."""
        _refuse_in_flow(task)
        if test_client() is not None and _in_async_step():
            raise RuntimeError(f"enqueue blocks the event loop of this async step: write await {task.name}.aenqueue()")
        result = self._enqueue(task, args, kwargs, monotonic())
        api.signals.task_enqueued.send(type(self), task_result=result)
        return result

    async def aenqueue(self, task: Any, args: Iterable[Any], kwargs: Mapping[str, Any]) -> Any:
        """Like `enqueue`. It waits in another thread than the one that Django keeps for synchronous code."""
        _refuse_in_flow(task)
        result = await _in_thread(self._enqueue)(task, args, kwargs, monotonic())
        await api.signals.task_enqueued.asend(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the current result of a task's run, whoever started it. Raises TaskResultDoesNotExist."""
        return self._get_result(result_id, monotonic())

    async def aget_result(self, result_id: str) -> Any:
        """Like `get_result`."""
        return await _in_thread(self._get_result)(result_id, monotonic())

    def check(self, **kwargs: Any) -> Iterator[Any]:
        """Yield what is wrong with the settings. It does not need a running system."""
        try:
            self._options()
        except ImproperlyConfigured as problem:
            yield checks.Error(str(problem), id="dida.E001")
        for name in sorted(self.queues, key=str):
            try:
                build(ChangeQueue, action="set", name=name)
            except BadRequest as problem:
                yield checks.Error(f"TASKS[{self.alias!r}] QUEUES: {problem.words[0]}", id="dida.E002")

    def _options(self) -> Options:
        try:
            return read_options(self.options)
        except UserError as problem:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}] {problem}") from None

    def _enqueue(self, task: Any, args: Iterable[Any], kwargs: Mapping[str, Any], began: float) -> Any:
        self.validate_task(task)
        options, name, now = self._options(), operator_name(task), timezone.now()
        call = TaskCall(
            api.normalize_json(list(args)),
            api.normalize_json(kwargs),
            django_task=task.module_path,
            backend=self.alias,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=task.run_after,
            enqueued_at=now,
        )
        delay = max(0.0, task.run_after.timestamp() - now.timestamp()) if task.run_after else 0.0
        text = call.encode()
        with connected(options, began + options.timeout, f"enqueue {task.module_path}") as client:
            queued = client.options(durable=True, queue=task.queue_name, priority=call.priority, delay=delay)
            try:
                id = _submit(queued, text, name, task.queue_name)
            except NoSuchOperator as problem:
                hint = f"the workers find tasks in each app's tasks.py, and in [app] modules ({problem.words[-1]})"
                raise NoSuchOperator(name, f"cannot enqueue {task.module_path}: {hint}") from None
        return new_result(task, call, id, [])

    def _get_result(self, id: str, began: float) -> Any:
        options = self._options()
        if not (isinstance(id, str) and 0 < len(id) <= MAX_ID and id.isascii() and id.isprintable()):
            raise api.TaskResultDoesNotExist(id)
        with connected(options, began + options.timeout, f"get the result of {shown(id)}") as client:
            run = _status(client, id)
            if run is not None and run.run == id:
                run = _with_large_values(client, run)
        if run is None or run.run != id:  # DIDA also takes abbreviations, which anybody could guess
            raise api.TaskResultDoesNotExist(id)
        if run.get("cut"):
            raise api.TaskResultDoesNotExist(f"{id} is archived, and its long values are no longer kept")
        operators = [step["operator"] for step in run.steps] + run.get("remaining", [])
        call = enqueued_call(run.input)
        task = find_task(operators[0], call.django_task if call else "") if len(operators) == 1 else None
        if task is None:
            raise api.TaskResultDoesNotExist(f"{id} is a run of {operators[0]}, which is not a task of this project")
        if call is None:
            call = TaskCall([], {})
            with suppress(InvalidValue):  # then the run has failed, and its error says so
                call = Parameters(task, operators[0]).read(run.input)
        return result_of(task, replace(call, backend=self.alias), run)


def _with_large_values(client: Client, run: RunStatus) -> RunStatus:
    """Return a status with its whole input. Raises DidaError if that or its output is no longer in the blob store."""
    if "output_problem" in run:
        raise UserError(run["output_problem"])
    return RunStatus(run, input=client._drive(client._talk.loaded(run.input)))


def _submit(client: Client, text: str, operator: str, queue: str) -> str:
    """Start a run and return its id. Its queue is created if the system does not have it."""
    try:
        return client.run(text, [operator]).id
    except BadRequest as problem:
        if problem.words != (NO_QUEUE.format(queue),):
            raise
    try:
        client.set_queue(queue)
    except Forbidden:
        hint = f"add [queues.{queue}] to dida.toml and deploy, or run dida queue set {queue}"
        raise Forbidden(f"there is no queue {queue}, and only an admin may create one: {hint}") from None
    return client.run(text, [operator]).id


def _status(client: Client, id: str) -> RunStatus | None:
    """Return the status of a run. A busy scheduler is asked again, until the client's time is up."""
    for _ in range(2):
        try:
            return client.find(id).status()
        except NoSuchRun:
            return None
        except Unavailable:
            client.queues()  # waits for a leader
    return client.find(id).status()


def _in_thread(function: Any) -> Any:
    return sync_to_async(function, thread_sensitive=test_client() is not None)  # a test's steps need its transaction


def _refuse_in_flow(task: Any) -> None:
    if on_direct_call.get() is not None:
        name = operator_name(task)
        raise UserError(f'a flow would enqueue {name} again at every replay: write await flow.call("{name}", ...)')


def _in_async_step() -> bool:
    """Under `dida_client` such a step would wait for a system that is busy with that very step."""
    return asyncio._get_running_loop() is not None and collector.get(None) is not None
