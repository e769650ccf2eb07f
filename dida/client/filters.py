"""The keyword filters of a client's `runs`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Literal, TypedDict

from msgspec.structs import asdict

from dida.client.conversation import Conversation, Operator
from dida.client.results import Phase
from dida.errors import BadRequest
from dida.wire.history import DeleteRuns
from dida.wire.runs import ListRuns
from dida.wire.settings import Duration, build, parse_duration

EARLIEST_TIME = 10**9
"""A smaller number is not meant as a Unix time, but as an age."""


class RunFilters(TypedDict, total=False):
    """The keyword arguments of `runs`, which describes them."""

    state: Literal["running", "going on", "done", "failed"] | None
    phase: Phase | None
    queue: str | None
    app: str | None
    application: str | None
    operator: Operator | None
    since: Duration | None
    until: Duration | None
    tags: Mapping[str, str] | None
    key: str | None
    record: str | None
    limit: int | None
    start: str | None


def filtered(talk: Conversation, request: ListRuns | None, filters: RunFilters) -> ListRuns:
    """Return the request with the filters added. Raises TypeError for a wrong name, BadRequest for a wrong value."""
    if unknown := filters.keys() - RunFilters.__annotations__.keys():
        raise TypeError(f"there is no filter {min(unknown)}: choose from {', '.join(RunFilters.__annotations__)}")
    given: dict[str, Any] = {name: value for name, value in filters.items() if value is not None}
    if not given:
        return request or ListRuns()
    if "app" in given:
        if "application" in given:
            raise TypeError("app and application are the same filter: give only one")
        given["application"] = given.pop("app")
    if callable(given.get("operator")):
        (given["operator"],) = talk.names([given["operator"]])
    since = given.get("since", 0)
    if not isinstance(since, int | float):
        given |= {"since": None, "age": parse_duration(since, "since") if isinstance(since, str) else since}
    for name in ("since", "until"):
        if (time := given.get(name)) == inf:  # JSON would turn it into no filter
            raise BadRequest(f"invalid {name} inf: give a Unix time or an age")
        if isinstance(time, int | float) and 0 < time < EARLIEST_TIME:
            raise BadRequest(f"invalid {name} {time}: a number is a Unix time; for an age, write '{time:g}s'")
    if not isinstance(until := given.get("until", 0), int | float):
        given |= {"until": None, "min_age": parse_duration(until, "until") if isinstance(until, str) else until}
    members = asdict(request or ListRuns()) | given
    members["from"] = members.pop("start", members.pop("from_"))
    return build(ListRuns, **members)


def deletion(request: ListRuns, all: bool, runs: Sequence[str]) -> DeleteRuns:
    """Return the request that deletes those `runs`, or all pages of a listing. Raises BadRequest."""
    members = {name: value for name, value in asdict(request).items() if name not in ("from_", "limit")}
    return build(DeleteRuns, **members, all=all, runs=runs)
