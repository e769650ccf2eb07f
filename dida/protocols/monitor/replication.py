"""Describes the messages between storage nodes for a monitor.

The second phase of a commit names a transaction only by its number. So this module remembers the recent transactions
whose first phase it has shown. It counts all others, such as the ledger's heartbeats, as routine traffic.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import msgspec

from dida.protocols.monitor.dependencies import after
from dida.protocols.monitor.meaning import MAX_LISTED, Meaning, Meanings, abridged, counted, listed, outcome, word
from dida.protocols.monitor.names import Names
from dida.protocols.monitor.records import assignment, with_words
from dida.protocols.replication.commit import FenceRun, Forward, Prepare, Release, Wanted
from dida.protocols.replication.gossip import Fetch, Gossip
from dida.protocols.replication.keys import ESCAPED, HEARTBEAT_ROWS, RESERVED, client_key
from dida.protocols.replication.pings import Suspect
from dida.protocols.replication.records import Range, Record
from dida.protocols.replication.views import Flush, Install, Join, Level, Load, Member, Stop
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import No, Ok
from dida.protocols.wire.monitor import COMMIT, GOSSIP, PINGS, VIEWS

MAX_REMEMBERED_TRANSACTIONS = 5000
"""The most transactions that are remembered, so that their later messages can be described."""


def _is_users(key: str) -> bool:
    return not key.startswith(RESERVED) or key.startswith(ESCAPED)


def _keys(keys: Sequence[str]) -> str:
    """Describe a list of keys: name those of users, and only count the internal ones."""
    parts = [word(client_key(key)) for key in keys if _is_users(key)]
    if len(parts) < len(keys):
        parts.append(counted(len(keys) - len(parts), "internal row"))
    return listed(parts)


def _update(record: Record) -> str:
    """Describe the new versions of keys that a log record creates."""
    writes = record.writes
    parts = [
        f"{assignment(client_key(each.key), each.value)}, version {each.number}.{record.replica}"
        for each in writes
        if _is_users(each.key)
    ]
    if len(parts) < len(writes):
        parts.append(counted(len(writes) - len(parts), "ledger row"))
    return listed(parts, "; ") or "a part of a run's journal"


def changes(records: Iterable[Record]) -> str:
    """Describe briefly what some records write, without their versions."""
    writes = [each for record in records for each in record.writes]
    users = [each for each in writes if _is_users(each.key)]
    parts = []
    if users:
        parts.append(abridged((assignment(client_key(each.key), each.value) for each in users), len(users)))
    if len(users) < len(writes):
        parts.append(counted(len(writes) - len(users), "ledger row"))
    return ", ".join(parts) or "a part of a run's journal"


def decisions(committed: Iterable[Record], dropped: Iterable[Record]) -> str:
    """Describe which prepared records a new view commits, and which it drops.

    The text is appended to the monitor's note about that view. Scheduler heartbeats are left out.
    """
    text = ""
    for verb, records in (("commits", committed), ("drops", dropped)):
        if shown := [record for record in records if not record.is_heartbeat]:
            text += f"; {verb} {changes(shown)}"
    return text


def _list_field(reply: Ok | No, name: str) -> Any:
    """Return a reply's list field `name` as plain JSON data. On the sending node it still contains structs."""
    return msgspec.to_builtins(reply.object.get(name, []), enc_hook=str)


def _ids(members: Iterable[Member]) -> str:
    return " ".join(member.id for member in members)


def _numbers(txns: Iterable[int]) -> str:
    return listed([f"#{txn}" for txn in txns], " ")


def _join(message: Join) -> Meaning:
    line = "join: I have the snapshot" if message.loaded else "join"
    return Meaning(VIEWS, [line], sender=message.member.id)


def _load(message: Load) -> Meaning:
    part = "the last part" if message.last else f"part {message.part}"
    return Meaning(VIEWS, [f"load {part} of a snapshot"])


class Replication:
    """Describes the messages that one storage node exchanges with its peers."""

    def __init__(self, names: Names) -> None:
        self._names = names
        self._shown: OrderedDict[tuple[str, int], str] = OrderedDict()
        """The description of each transaction that was shown, by its coordinator's incarnation and its number."""

    @property
    def meanings(self) -> Meanings:
        return {
            Gossip: self._gossip,
            Fetch: lambda message: Meaning(GOSSIP, ["fetch the updates that I lack"], self._fetched),
            Prepare: self._prepare,
            Release: self._release,
            Forward: self._forward,
            FenceRun: lambda message: Meaning(COMMIT, [f"fence {word(message.run)} at epoch {message.epoch.number}"]),
            Suspect: self._suspect,
            Join: _join,
            Load: _load,
            Stop: lambda message: Meaning(VIEWS, ["stop: I am shutting down"]),
            Flush: self._flush,
            Level: self._level,
            Install: self._install,
        }

    # --- gossip ---------------------------------------------------------------------------------

    def _updates(self, ranges: Iterable[Range]) -> str:
        """Describe the first few updates that a message carries. The result is empty if all are heartbeats."""
        records = [record for each in ranges for record in each.records if not record.is_heartbeat]
        shown = "; ".join(map(self._dependent_update, records[:MAX_LISTED]))
        return shown if len(records) <= MAX_LISTED else f"{shown} and {len(records) - MAX_LISTED} more"

    def _dependent_update(self, record: Record) -> str:
        if any(_is_users(each.key) for each in record.writes):
            return _update(record) + after(record.prev, self._names)
        return _update(record)

    def _gossip(self, message: Gossip) -> Meaning:
        if updates := self._updates(message.ranges):
            return Meaning(GOSSIP, [f"gossip {updates}"])
        return Meaning(PINGS, ["gossip without news"])

    def _fetched(self, reply: Ok | No) -> str:
        ranges = grammar.structure(_list_field(reply, "ranges"), list[Range])
        return f"ok, {self._updates(ranges) or 'no news'}"

    # --- two-phase commit -----------------------------------------------------------------------

    def _forward(self, message: Forward) -> Meaning:
        keys = message.transaction.keys if message.transaction is not None else (message.key,)
        topic = PINGS if HEARTBEAT_ROWS.issuperset(keys) else COMMIT
        line = f"forward {word(message.verb)} {_keys(keys)}"
        if all(map(_is_users, keys)):
            return Meaning(topic, [line + after(message.after, self._names)], with_words)
        return Meaning(topic, [line])

    def _prepare(self, message: Prepare) -> Meaning:
        lines = []
        if updates := self._updates(message.ranges):
            lines.append(f"catch up on {updates}")
        if commits := [txn for txn in message.commits if (message.sender, txn) in self._shown]:
            lines.append(f"commit {_numbers(commits)}")
        opened = [wanted for wanted in message.keys if not HEARTBEAT_ROWS.issuperset(wanted.keys)]
        lines += [self._first_phase(message.sender, wanted) for wanted in opened]

        if lines:
            return Meaning(COMMIT, lines, partial(self._votes, message))
        if message.keys:
            return Meaning(PINGS, [f"prepare {_numbers(each.txn for each in message.keys)}: the ledger's heartbeat"])
        return Meaning(PINGS, [f"commit {_numbers(message.commits)}" if message.commits else "prepare without news"])

    def _first_phase(self, home: str, wanted: Wanted) -> str:
        update = _update(wanted.record) if wanted.record is not None else ""
        self._shown[home, wanted.txn] = update
        if len(self._shown) > MAX_REMEMBERED_TRANSACTIONS:
            self._shown.popitem(last=False)
        return f"prepare #{wanted.txn}: {update}" if update else f"lock #{wanted.txn}: {_keys(wanted.keys)}"

    def _votes(self, message: Prepare, reply: Ok | No) -> str:
        votes: dict[str, list[int]] = {}
        for wanted, grant in zip(message.keys, _list_field(reply, "grants"), strict=False):
            if (message.sender, wanted.txn) in self._shown:
                votes.setdefault(_vote(wanted, grant), []).append(wanted.txn)
        return "; ".join(vote.format(_numbers(txns)) for vote, txns in votes.items()) or outcome(reply)

    def _release(self, message: Release) -> Meaning:
        if shown := [each.txn for each in message.keys if (message.sender, each.txn) in self._shown]:
            return Meaning(COMMIT, [f"release {_numbers(shown)} without a change"])
        return Meaning(PINGS, [f"release {_numbers(each.txn for each in message.keys)}"])

    # --- failures and views ---------------------------------------------------------------------

    def _suspect(self, message: Suspect) -> Meaning:
        name = self._names.of_incarnation(message.incarnation)
        line = f"suspect {name}: have you heard from it?"
        return Meaning(VIEWS, [line], lambda reply: f"last heard {reply.object['silent']:.1f} s ago")

    def _flush(self, message: Flush) -> Meaning:
        line = f"flush for view {message.number} ({_ids(message.members)}): what have you prepared?"
        return Meaning(VIEWS, [line], self._prepared)

    def _prepared(self, reply: Ok | No) -> str:
        prepared = [f"{self._names.of_incarnation(home)}'s #{txn}" for home, txn, _ in _list_field(reply, "prepared")]
        return f"I have prepared {listed(prepared) or 'nothing'}"

    def _level(self, message: Level) -> Meaning:
        return Meaning(VIEWS, [f"level: catch up on {self._updates(message.ranges) or 'routine updates'}"])

    def _install(self, message: Install) -> Meaning:
        view = message.installs
        line = f"install view {view.number} ({_ids(view.members)})"
        if view.found:
            line += f" and commit {listed([self._transaction(each.home, each.txn) for each in view.found])}"
        return Meaning(VIEWS, [line])

    def _transaction(self, home: str, txn: int) -> str:
        name = f"{self._names.of_incarnation(home)}'s #{txn}"
        update = self._shown.get((home, txn))
        return f"{name}: {update}" if update else name


def _vote(wanted: Wanted, grant: dict[str, Any]) -> str:
    """Return a format string that describes a member's vote (`Grant`).

    The caller replaces its `{}` with the numbers of the transactions that got this vote.
    """
    if grant.get("prepared"):
        return "prepared {}"
    if grant.get("ended"):
        return "ignored {}, which is out of date"
    if grant.get("known") is not None or grant.get("expired"):
        return "refused {}: it was executed before"
    if grant.get("superseded"):
        return "refused {}: its run has been fenced"
    return "locked {}" if wanted.record is None else "refused {}: I have a newer version"
