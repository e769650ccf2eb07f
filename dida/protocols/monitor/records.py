"""Describes clients' requests to a storage node for a monitor.

Users' records are shown, but the rows of the scheduler's ledger are only counted.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

from dida.protocols.monitor.meaning import MAX_LISTED, Meaning, Meanings, counted, outcome, word
from dida.protocols.replication.keys import HEARTBEAT_ROWS, stored_key
from dida.protocols.wire.messages import (
    Commit,
    Create,
    Delete,
    Fence,
    Home,
    LedgerCommit,
    ListRecords,
    No,
    Note,
    Ok,
    Read,
    Replace,
    SchedulerAt,
    UpdateIf,
    Versions,
    Write,
)
from dida.protocols.wire.monitor import PINGS, RECORDS
from dida.protocols.wire.releases import Announcement


def with_words(reply: Ok | No) -> str:
    """Describe a reply together with its arguments, such as a user's value and its version."""
    return " ".join([outcome(reply), *map(word, reply.words)])


def assignment(key: str, value: str | None) -> str:
    """Describe a new value of a user's record. None deletes it."""
    return f"{word(key)} deleted" if value is None else f"{word(key)} = {word(value)}"


def assignments(writes: Mapping[str, str | None]) -> str:
    """Describe the first few writes of a transaction."""
    shown = ", ".join(assignment(key, value) for key, value in islice(writes.items(), MAX_LISTED))
    return shown if len(writes) <= MAX_LISTED else f"{shown} and {len(writes) - MAX_LISTED} more"


def _about_records(line: str) -> Meaning:
    return Meaning(RECORDS, [line], with_words, True)


def _read(request: Read) -> Meaning:
    version = f" {request.version}" if request.version is not None else ""
    latest = " (latest)" if request.latest else ""
    return _about_records(f"read {word(request.key)}{version}{latest}")


def _write(request: Write) -> Meaning:
    return _about_records(f"write {word(request.key)} {word(request.value)}")


def _update_if(request: UpdateIf) -> Meaning:
    return _about_records(f"updateif {word(request.key)} {word(request.old)} {word(request.new)}")


def _replace(request: Replace) -> Meaning:
    return _about_records(f"replace {word(request.key)} {request.version} {word(request.new)}")


def _create(request: Create) -> Meaning:
    return _about_records(f"create {word(request.key)} {word(request.value)}")


def _delete(request: Delete) -> Meaning:
    version = f" {request.version}" if request.version is not None else ""
    return _about_records(f"delete {word(request.key)}{version}")


def _commit(request: Commit) -> Meaning:
    writes = assignments(request.writes) or "no writes"
    return _about_records(f"transaction with {counted(len(request.checks), 'check')}: {writes}")


def _list(request: ListRecords) -> Meaning:
    line = f"list {word(request.prefix)}*" if request.prefix else "list"
    return Meaning(RECORDS, [line], lambda reply: f"ok, {counted(len(reply.object['records']), 'record')}", True)


def _ledger_commit(request: LedgerCommit) -> Meaning:
    rows = {stored_key(key, ledger=True) for key in (*request.checks, *request.writes)}
    if rows <= HEARTBEAT_ROWS and not (request.user_checks or request.user_writes):
        return Meaning(PINGS, ["ledger-commit: the leader's heartbeat"])

    line = f"ledger-commit of {counted(len(request.writes), 'row')}"
    if request.user_writes:
        line += " with " + assignments({key: values[-1] for key, values in request.user_writes.items()})
    return Meaning(RECORDS, [line])


MEANINGS: Meanings = {
    Read: _read,
    Write: _write,
    UpdateIf: _update_if,
    Replace: _replace,
    Create: _create,
    Delete: _delete,
    Commit: _commit,
    ListRecords: _list,
    LedgerCommit: _ledger_commit,
    **dict.fromkeys(
        (SchedulerAt, Announcement),
        lambda request: Meaning(PINGS, [f"announcement: the scheduler is at {request.url}"]),
    ),
    Versions: lambda request: _about_records(f"versions {word(request.key)}"),
    Home: lambda request: _about_records(f"home {word(request.key)}"),
    Note: lambda request: Meaning(RECORDS, ["note: a part of a run's journal"]),
    Fence: lambda request: Meaning(RECORDS, [f"fence {word(request.run)} at epoch {request.epoch.number}"]),
}
