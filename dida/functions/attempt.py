"""Calls an operator for one attempt, wherever it runs. Large inputs are fetched before, and outputs stored after."""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

from dida.blobs.handle import current_store
from dida.blobs.references import PREFIX, expanded
from dida.functions.definition import FunctionOperator, Stop
from dida.functions.large import in_thread, is_small, loaded, store_at, stored
from dida.functions.link import StepLink


def call_operator(kind: type[Any], storage: object, link: StepLink, meta: Any, input: str, previous_output: str) -> Any:
    """Return what the operator's `process_record` returns, which may be a coroutine.

    Call it in a `contextvars.Context` that belongs to this attempt alone.
    """
    link.enter(kind.__name__)
    current_store.set(partial(store_at, link.blobs))
    made = kind()
    if isinstance(made, FunctionOperator):
        made.link = link
    if hasattr(kind, "_dida_link"):  # it has middleware
        made._dida_link = link
    made.configure_storage(storage)
    has_references = PREFIX in input or PREFIX in previous_output
    fetch = partial(_fetch, made, link.blobs, meta.position, input, previous_output) if has_references else None
    if inspect.iscoroutinefunction(made.process_record):
        return _call_later(made, link, meta, fetch, (input, previous_output))
    try:
        return _finished(made, link, made.process_record(meta, *(fetch() if fetch else (input, previous_output))))
    except Stop as end:
        end.output = end.output if _is_stored(made) else stored(link, end.output)
        raise


async def _call_later(made: Any, link: StepLink, meta: Any, fetch: Any, texts: tuple[str, str]) -> Any:
    try:
        output = await made.process_record(meta, *(await in_thread(fetch) if fetch else texts))
    except Stop as end:
        if not (is_small(link, end.output) or _is_stored(made)):
            end.output = await in_thread(partial(stored, link, end.output))
        raise
    return output if is_small(link, output) else await in_thread(partial(_finished, made, link, output))


def _is_stored(made: Any) -> bool:
    """An atomic step has stored its output before its commit."""
    return isinstance(made, FunctionOperator) and made.atomic


def _finished(made: Any, link: StepLink, output: Any) -> Any:
    return output if _is_stored(made) else stored(link, output)


def _fetch(made: Any, location: str, position: int, input: str, previous_output: str) -> tuple[str, str]:
    if not isinstance(made, FunctionOperator):
        return expanded(loaded(location, input)), expanded(loaded(location, previous_output))
    if position:
        return input, loaded(location, previous_output)
    return loaded(location, input, made.signature.references), previous_output
