"""Caches the catalog's answers about a set of reachable workers, so that they are not computed again for every step."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from functools import wraps
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

Places = Mapping[str, tuple[str, int]]
"""Reachable workers, with host and port."""

MAX_ANSWERS = 256
"""The most cached answers for one `Fleet`. It needs a limit because clients can name any number of operators."""


class Fleet(dict[str, tuple[str, int]]):
    """A mapping of worker ids to hosts and ports that also caches the catalog's answers about those workers.

    The answers hold for one `Offers.revision`. Nobody may change a fleet, or a cached answer.
    """

    __slots__ = ("answers", "revision")

    def __init__(self, places: dict[str, tuple[str, int]]) -> None:
        super().__init__(places)
        self.revision = 0
        self.answers: dict[Hashable, Any] = {}


def remembered(question: F) -> F:
    """Decorate a catalog method so that its result is cached in its last argument, if that is a `Fleet`."""

    @wraps(question)
    def ask(catalog: Any, *arguments: Any) -> Any:
        workers = arguments[-1]
        if type(workers) is not Fleet:
            return question(catalog, *arguments)
        if workers.revision != catalog.offers.revision or len(workers.answers) > MAX_ANSWERS:
            workers.revision = catalog.offers.revision
            workers.answers.clear()
        key = question, catalog.code, arguments[:-1]
        answer = workers.answers.get(key)
        if answer is None:
            answer = workers.answers[key] = question(catalog, *arguments)
        return answer

    return cast(F, ask)


def among(workers: Places, is_wanted: Callable[[str], bool]) -> Places:
    """Return the workers whose ids pass a test."""
    wanted = {id: place for id, place in workers.items() if is_wanted(id)}
    if len(wanted) == len(workers):
        return workers
    return Fleet(wanted) if type(workers) is Fleet else wanted
