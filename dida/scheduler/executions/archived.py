"""Converts ended runs to archive entries with index terms, and answers requests from those entries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from dida.base.masking import MASK
from dida.errors import NO_SUCH_RUN, DidaError
from dida.protocols.wire.durable import Retry, Tree
from dida.protocols.wire.hidden_errors import HIDDEN
from dida.protocols.wire.history import ENDINGS, Entry
from dida.protocols.wire.messages import Ok, Request
from dida.protocols.wire.runs import DONE, FAILED, OUTCOME_DROPPED, TASK_ID, Cancel, ListRuns, Result
from dida.protocols.wire.sensitive import with_errors_hidden, without_values
from dida.scheduler.executions.causes import Cause, cause_of
from dida.scheduler.executions.run_view import RunView, result, summary, summary_as_arguments

MAX_VALUE_CHARACTERS = 4096
"""The most characters of a single value, such as an input or output, in an archive entry."""
MAX_LIST_ITEMS = 1000
"""The most items of a list in an archive entry, such as a flow's calls and waits, its steps, or its records."""
MAX_DETAIL_BYTES = 2**17
"""The size limit of an archive entry's `detail` JSON, in bytes.

If the JSON is larger, its lists and the values in them are shortened further.
"""
MAX_CAUSES = 200
"""The most causes in the reply to `failures`."""
TIMESTAMP_TTL_SECONDS = 600.0
"""How long after a run's end replies from the archive still include its vector timestamp, in seconds.

An older timestamp may name storage nodes that no longer exist.
"""
_NEVER = 2**63 - 1
_TOP_LEVEL_TERM = ("top", "")
"""The index term of the runs that a listing shows by default. That leaves out most runs that flows have called."""
EXPECTED = ("expected", "")
"""The index term of every run that has failed with an expected error."""

_encode = msgspec.json.Encoder(enc_hook=str).encode

Position = tuple[int, str]


class Search(NamedTuple):
    """A query for the archive entries that have all the index `terms`, and ended in one of the phases in `endings`.

    The search goes from newer runs to older ones. `first` and `last` bound it in the sort order of `position`.
    """

    terms: list[int]
    endings: list[int]
    first: Position
    last: int
    cause: str | None = None
    failed_within: tuple[int, int] = (0, _NEVER)
    """In a search for failures, the half-open range in which they ended, in milliseconds since 1970."""
    lists_expected: bool = True


def position(start: float, id: str) -> Position:
    """Return a run's sort key in listings: a sort number, and its id.

    The sort number orders runs by their start in milliseconds, and then by the number in their id.
    """
    number = id[1:].partition("-")[0]
    return round(start * 1000) * 10**6 + (int(number[-6:]) if number.isdecimal() else 0), id


def start_of(at: Position) -> float:
    """Return the start time that is encoded in a run's sort key (see `position`)."""
    return at[0] // 10**6 / 1000


@lru_cache(1024)
def term(kind: str, value: str) -> int:
    """Return the index term for a property of runs, such as their queue: a 64-bit hash of its kind and value."""
    return int.from_bytes(blake2b(f"{kind} {value}".encode(), digest_size=8).digest(), signed=True)


def _terms(pairs: Iterable[tuple[str, str | None]], tags: Mapping[str, str]) -> list[int]:
    tagged = [("tag", f"{name}={value}") for name, value in tags.items()]
    return [term(kind, value) for kind, value in dict.fromkeys((*pairs, *tagged)) if value is not None]


def _first_sort_number(time: float) -> int:
    """Return a lower bound for the numeric sort keys of the runs that start at `time` or later.

    Start times are whole milliseconds. See `position`.
    """
    ms = round(min(time, 9e9) * 1000)
    return (ms + (ms / 1000 < time)) * 10**6


def search(request: ListRuns, first: Position | None) -> Search:
    """Return the archive query for a listing request that continues at the position `first`."""
    pairs = [
        (name, getattr(request, name)) for name in ("operator", "queue", "application", "key", "record", "version")
    ]
    pairs.append(("sent_by", request.sent_by))
    endings = [
        number
        for number, phase in enumerate(ENDINGS)
        if request.phase in (None, phase) and request.state in (None, DONE if phase == DONE else FAILED)
    ]
    end = _NEVER if request.until is None else _first_sort_number(request.until)
    last = _first_sort_number(request.since or 0.0)
    terms = _terms(pairs if request.lists_calls else [*pairs, _TOP_LEVEL_TERM], request.tags)
    if request.selects_by_end:
        within = last // 10**6, end // 10**6
        return Search(terms, endings, first or (_NEVER, ""), 0, request.cause, within, request.lists_expected)
    return Search(terms, endings, min(first or (end, ""), (end, "")), last, lists_expected=request.lists_expected)


def _shortened(value: Any, length: int, items: int, most: int = MAX_VALUE_CHARACTERS) -> Any:
    """Shorten the lists and strings in a JSON value.

    Lists are cut to `items` items. Strings inside lists are cut to `length` characters, and other strings to `most`.
    """
    if isinstance(value, str) and len(value) > most:
        return f"{value[:most]}… [cut from {len(value):,} characters]"
    if isinstance(value, dict):
        return {name: _shortened(each, length, items, most) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_shortened(each, length, items, length) for each in _first(value, items)]
    return value


def _first(values: Sequence[Any], count: int) -> Sequence[Any]:
    """Return at most `count` values, in their original order.

    A flow's failed calls are chosen first, and then the earliest of the other values.
    """
    if len(values) <= count:
        return values
    failed = {at for at, each in enumerate(values) if isinstance(each, dict) and each.get("phase") == FAILED}
    return [values[at] for at in sorted(sorted(range(len(values)), key=lambda at: at not in failed)[:count])]


def entry_of(
    run: RunView,
    generation: int,
    ended: float,
    keyed: bool,
    tree: Mapping[str, Any] | None = None,
    due: float | None = 0.0,
) -> Entry:
    """Return the archive entry of an ended run.

    `keyed` means that the run's `client_id` may be an idempotency key. `due` is when the run's delay ended. `due` is
    None if the time spent in the queue is unknown because of a retry.
    """
    reply = with_errors_hidden(result(run, detail=True))
    if run.call.sensitive:
        reply = Ok((run.state, HIDDEN if run.state == DONE else reply.words[1]), without_values(reply.object))
    parts: dict[str, object] = {"text": reply.words[1], "outcome": reply.object, "tree": tree}
    if run.cause:
        parts["cause"] = run.cause
    if due != 0:
        parts["due"] = due

    is_output_cut = max(len(reply.words[1]), len(reply.object.get("output_shape", ""))) > MAX_VALUE_CHARACTERS
    is_long = max(len(reply.words[1]), len(reply.object.get("input", ""))) > MAX_VALUE_CHARACTERS
    whole = b"" if is_long else _encode(parts)  # a long value is cut before it is encoded
    detail, length, items = whole, MAX_VALUE_CHARACTERS, MAX_LIST_ITEMS
    while not detail or len(detail) > (MAX_VALUE_CHARACTERS if detail is whole else MAX_DETAIL_BYTES):
        original = msgspec.json.decode(whole) if whole else msgspec.to_builtins(parts, enc_hook=str, str_keys=True)
        fields = _shortened(original, length, items)
        detail = _encode(fields | {"cut": fields != original, "cut_text": is_output_cut})
        if not items:
            break
        length, items = (length // 4, items) if length > 64 else (length, items // 2)

    parent = run.durable.parent if run.durable else ""
    written = dict.fromkeys(it.key for step in run.steps for it in step.records if it.how not in run.READS)
    pairs = [
        ("parent", parent or None),
        *([] if run.is_part_of_flow else [_TOP_LEVEL_TERM]),
        *([EXPECTED] if run.is_expected else []),
        ("application", run.application),
        ("sent_by", run.call.sent_by or None),
        ("queue", run.durable.queue if run.durable else None),
        ("key", run.client_id if keyed and run.client_id else None),
        *(("version", version) for version in run.versions),
        *(("operator", step.operator) for step in run.chain),
        *(("record", key) for key in list(written)[:MAX_LIST_ITEMS]),
    ]
    place, ending, terms = position(run.start, run.id)[0], ENDINGS.index(run.phase), _terms(pairs, run.tags)
    listed = _encode(summary(run)).decode()
    return Entry(run.id, place, ending, generation, round(ended * 1000), terms, listed, detail.decode())


def with_cause(summary: str, detail: str) -> tuple[str, str, str]:
    """Add a failure cause to an entry that an earlier release archived.

    Return the cause's id, the new summary and the new detail.
    """
    parts = msgspec.json.decode(detail)
    outcome = parts["outcome"]
    cause = cause_of(outcome.get("operator", ""), parts["text"], outcome.get("traceback", ""))
    parts["cause"] = cause
    outcome["cause"] = cause.id
    return cause.id, _encode(msgspec.json.decode(summary) | {"cause": cause.id}).decode(), _encode(parts).decode()


def failure_group(
    cause: Cause,
    count: int,
    expected: int,
    first_ms: int,
    last_ms: int,
    example: str,
    reason: str,
    reason_parts: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return one entry of the reply to `failures`, for the failed runs that share a `cause`.

    `expected` counts the runs whose error was declared as expected.
    """
    figures = {"count": count, "first": first_ms / 1000, "last": last_ms / 1000}
    if expected:
        figures["expected"] = expected
    group = {"cause": cause.id, **msgspec.structs.asdict(cause), **figures, "example": example, "reason": reason}
    return group | {"reason_parts": reason_parts} if reason_parts else group


def listed(entry: Entry, record: str | None) -> dict[str, Any]:
    """Return an archive entry in the form that the reply to `runs` uses.

    If a `record` key is given, add the versions of it that the run wrote. The entry must then include its `detail`.
    """
    fields: dict[str, Any] = msgspec.json.decode(entry.summary)
    if TASK_ID in fields.get("tags", ()) and fields["input"].startswith("("):  # as release 0.4 has archived tasks
        fields.setdefault("arguments", fields["input"])
    if record is not None:
        steps = msgspec.json.decode(entry.detail)["outcome"]["steps"]
        touches = (touch for step in steps for touch in step["records"])
        fields["wrote"] = [it["version"] for it in touches if it["key"] == record and it["how"] not in RunView.READS]
    return fields


def answer(entry: Entry, request: Request, now: float) -> Ok:
    """Answer a request about a run from its archive entry. Raises no-such-run if the entry is not enough."""
    detail, phase = msgspec.json.decode(entry.detail), ENDINGS[entry.ending]
    match request:
        case Result():
            fields = detail["outcome"] | {"archived": True} | ({"cut": True} if detail.get("cut") else {})
            shown = msgspec.json.decode(entry.summary)["input"]
            beginning = shown.removesuffix("…").partition(MASK)[0]
            if not fields["input"].startswith(beginning):  # release 0.4 kept them only for lists
                fields.setdefault("arguments", summary_as_arguments(shown))
            if now > entry.ended / 1000 + TIMESTAMP_TTL_SECONDS:
                fields["after"] = {}
            if phase == DONE and (detail.get("cut_text") or "sensitive" in fields):  # this is not its result
                del fields["after"]
                kept = "a sensitive output is not" if "sensitive" in fields else "only the beginning of its output is"
                text = f"it has succeeded, but {OUTCOME_DROPPED}. In the archive {kept} kept: see dida show {entry.id}"
                raise DidaError(NO_SUCH_RUN, entry.id, text, object=fields | {"state": DONE, "output": detail["text"]})
            return Ok((DONE if phase == DONE else FAILED, detail["text"]), fields)
        case Tree():
            tree = detail["tree"] or {"run": entry.id, "total": 0, "counts": {}, "owed": 0, "children": []}
            found = [it for it in tree["children"] if it["number"] >= request.from_]
            found = [it for it in found if request.phase in (None, it["phase"])]
            following = {"next": found[request.limit]["number"]} if len(found) > request.limit else {}
            return Ok((), tree | {"children": found[: request.limit]} | following)
        case Cancel():
            return Ok(("ended",))
        case Retry():
            raise DidaError(NO_SUCH_RUN, entry.id, "it is too old to retry, only its history is kept: start a new run")
    raise DidaError(NO_SUCH_RUN, entry.id, f"it has ended, and only its history is kept: see dida show {entry.id}")
