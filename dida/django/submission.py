"""Sends one call of a Django task to DIDA, directly or through an outbox.

Its `TaskResult` has an id before it is sent. For a `unique` task, sending may change that id.
"""

from __future__ import annotations

import os
from collections.abc import Hashable
from contextlib import AbstractContextManager
from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Any

from django.utils import timezone
from msgspec.structs import replace

from dida.base.arguments import format_arguments
from dida.blobs.references import MAX_ON_LINE, size_on_line
from dida.client.lowlevel import RequestTemplate, store_input
from dida.client.sending.shared import check_can_send, submit
from dida.client.sending.task_options import current_options
from dida.django import api
from dida.django.arguments import TaskCall
from dida.django.client import Options, connected
from dida.django.registry import full_name, operator_name
from dida.django.results import new_result, update
from dida.errors import NoSuchOperator
from dida.functions.origin import bulk_for_send, with_origin
from dida.process.clock import monotonic
from dida.protocols.wire.options import RunOptions, to_fields
from dida.protocols.wire.run_ids import computed, handle_for
from dida.protocols.wire.runs import CallInfo, Run, fingerprint_of

if TYPE_CHECKING:
    from dida.client.sync import Client

_numbers = count(1)


def _call_of(task: Any, args: Any, kwargs: Any, backend: str) -> TaskCall:
    normalize = api.library_of(task).normalize_json
    return TaskCall(
        normalize(list(args)),
        normalize(kwargs),
        django_task=task.module_path,
        backend=backend,
        queue_name=task.queue_name,
        priority=int(task.priority),
        run_after=task.run_after,
        enqueued_at=timezone.now(),
    )


def _run_options(call: TaskCall) -> dict[str, Any]:
    delay = max(0.0, call.run_after.timestamp() - timezone.now().timestamp()) if call.run_after else 0.0
    return {"durable": True, "queue": call.queue_name, "priority": call.priority, "delay": delay}


@lru_cache(1024)
def _plain_template(operator: str, queue: str, priority: int) -> RequestTemplate:
    return RequestTemplate(operator, to_fields({"durable": True, "queue": queue, "priority": priority}, RunOptions))


def _call_info(task: Any, call: TaskCall) -> CallInfo | None:
    fingerprint = ""
    if "unique" in current_options():
        fingerprint = fingerprint_of(repr((call.args, sorted(call.kwargs.items()))))
    arguments = format_arguments(call.args, call.kwargs)
    return with_origin(CallInfo(arguments=arguments, full_name=full_name(task), fingerprint=fingerprint))


class OutboxSubmission:
    """A call that goes through a database's outbox. Creating it validates the arguments."""

    def __init__(self, task: Any, args: Any, kwargs: Any, backend: str, outbox: Any) -> None:
        call = _call_of(task, args, kwargs, backend)
        from dida.sql.sender import envelope_for  # most senders have no outbox

        self._outbox = outbox
        fields = {**current_options(), **_run_options(call), "call": _call_info(task, call)}
        self._envelope = envelope_for(call.encode(), operator_name(task), fields, creates_queue=True)
        id = handle_for(self._envelope.request.id or "") if "unique" in fields else self._envelope.run_id
        self.result = new_result(task, call, id, [])

    def send(self) -> None:
        """Insert the row in the current transaction. Raises the database's errors."""
        self._outbox.send(self._envelope)


class Submission:
    """A call of a Django task that is sent directly to DIDA, and not through an outbox.

    Creating it validates the arguments, and stores them in the blob store if they are large. The timeout in `options`
    counts from `began`, a time on the monotonic clock.
    """

    def __init__(self, task: Any, args: Any, kwargs: Any, backend: str, options: Options, began: float) -> None:
        self._task = task
        self._options = options
        self._task_options = current_options()
        self._has_key = False
        self._operator = operator_name(task)
        self._action = f"enqueue {task.module_path}"
        self._call = _call_of(task, args, kwargs, backend)
        self._input = self._call.encode()
        self._info = _call_info(task, self._call)
        if size_on_line(self._input) > MAX_ON_LINE:
            with connected(options, began + options.timeout, self._action) as client:
                self._input = store_input(client, self._input)
        self._request_id = f"{os.urandom(8).hex()}:{next(_numbers)}"
        self.result = new_result(task, self._call, computed(self._request_id, self._input, [self._operator], ""), [])

    @property
    def target(self) -> Hashable:
        """The system and the queue to which the call goes."""
        return self._options, self._call.queue_name

    def check(self) -> None:
        """Raise the DidaError with which `send` would fail now."""
        with self._connect() as client:
            check_can_send(client, self._call.queue_name, creates_queue=True)

    def on_deferred(self) -> None:
        """Give the result a lasting id, now that the call will be sent only after a transaction commits.

        The caller may store that id before the commit. Only a `unique` task needs a new id, because it may be merged
        into a run that is not known yet. The new id is resolved to that run later.
        """
        if "unique" in self._task_options:
            from dida.sql.sender import new_key

            self._request_id = new_key()
            self._has_key = True
            update(self.result, id=handle_for(self._request_id))

    def send(self, began: float) -> None:
        """Submit the run, or add it to the enclosing `dida.bulk` block.

        A `unique` task is submitted at once, even in such a block. A missing queue is created. Raises DidaError.
        """
        bulk = bulk_for_send()
        if bulk is not None and "unique" in self._task_options:  # only the scheduler knows the result's id
            bulk.flush()
            bulk = None
        with connected(self._options, began + self._options.timeout, self._action) as client:
            request = self._template().request_of(client, self._input, self._info, self._request_id)
            request = replace(request, retry=self._has_key, call=self._info)
            if bulk is None:
                self._start(client, request)
        if bulk is not None:
            bulk.add(client, request, self._connect, self._start)

    def _template(self) -> RequestTemplate:
        call = self._call
        if self._task_options or call.run_after:
            return RequestTemplate(self._operator, to_fields({**self._task_options, **_run_options(call)}, RunOptions))
        return _plain_template(self._operator, call.queue_name, call.priority)

    def _connect(self) -> AbstractContextManager[Client]:
        return connected(self._options, monotonic() + self._options.timeout, self._action)

    def _start(self, client: Client, request: Run) -> str:
        try:
            run = submit(client, request)
        except NoSuchOperator as problem:  # from the test client
            hint = f"the workers find tasks in each app's tasks.py, and in [app] modules ({problem.words[-1]})"
            raise NoSuchOperator(self._operator, f"cannot {self._action}: {hint}") from None
        if "unique" in self._task_options:
            update(self.result, id=run)
        return run
