"""Formats vector timestamps for a monitor: `s1:2` is the second write of s1, and `s1!:2` its second commit."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from dida.protocols.monitor.meaning import Meaning, Meanings, abridged
from dida.protocols.monitor.names import Names
from dida.protocols.wire.messages import Dependent, LedgerCommit, Note


def timestamp(ts: Mapping[str, int], names: Names) -> str:
    """Describe the first few entries of a timestamp."""
    streams = sorted(stream for stream, count in ts.items() if count)
    return abridged((f"{names.of_stream(stream)}:{ts[stream]}" for stream in streams), len(streams), " ")


def after(ts: Mapping[str, int], names: Names) -> str:
    """Return a suffix such as `, after s1:2` that shows the dependencies in `ts`, or an empty string if it has none."""
    entries = timestamp(ts, names)
    return f", after {entries}" if entries else ""


def with_dependencies(meanings: Meanings, names: Names) -> Meanings:
    """Return a copy of `meanings` that also shows the updates on which each request depends.

    Only the descriptions of requests for users' records are extended.
    """
    extended = dict(meanings)
    for kind, describe in meanings.items():
        if issubclass(kind, Dependent) and kind not in (LedgerCommit, Note):
            extended[kind] = partial(_dependent, describe, names)
    return extended


def _dependent(describe: Callable[[Dependent], Meaning], names: Names, request: Dependent) -> Meaning:
    meaning = describe(request)
    return meaning._replace(lines=[line + after(request.after, names) for line in meaning.lines])
