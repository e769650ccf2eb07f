"""Finds the tasks that the latest `defaults` would treat differently, for `dida check`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from dida.functions.definition import Definition, Target
from dida.functions.signature import Signature

MAX_NAMED_TASKS = 3


def changes_for_tasks(targets: Iterable[Target]) -> tuple[str, ...]:
    """Describe how tasks would behave differently under the latest value of the `defaults` setting.

    Each text describes one change, and names the first few affected tasks. It is worded to follow "so that" in a
    message.
    """
    concerned: dict[str, list[str]] = {}
    for target in targets:
        if isinstance(target, Definition):
            for change in _changes(target):
                concerned.setdefault(change, []).append(target.name)
    return tuple(f"{change} ({_listed(names)})" for change, names in concerned.items())


def _changes(task: Definition) -> Iterator[str]:
    now = task.defaults
    if isinstance(task.signature, Signature) and task.signature.may_notice_shape and not now.calls_arrive_as_written:
        yield "keywords and the unset fields of models arrive as they were written"
    has_default_backoff = task.is_task and task.options.get("retries") and "backoff" not in task.options
    if has_default_backoff and not now.retries_begin_after_a_second:
        yield "retries begin after a second"
    if task.atomic and not now.atomic_sends_are_refused:
        yield "an atomic task cannot send another task on every try"


def _listed(names: list[str]) -> str:
    rest = f" and {len(names) - MAX_NAMED_TASKS} more" if len(names) > MAX_NAMED_TASKS else ""
    return ", ".join(names[:MAX_NAMED_TASKS]) + rest
