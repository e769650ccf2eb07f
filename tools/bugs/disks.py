"""Deliberate faults of what storage nodes keep on disk, each of which the simulator must find."""

from __future__ import annotations

from typing import Any

from attrs import evolve

from dida.protocols.replication.views import View
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.durable import FOREVER, Durable
from dida.storage.replication.base.entries import Noted, Promised
from dida.storage.replication.base.outputs import Answer
from dida.storage.replication.commit.participant import Locks
from dida.storage.replication.gossip import TimestampTable
from dida.storage.replication.state import replica_state
from dida.storage.replication.state.recovery import Recovery
from dida.storage.replication.state.replica_state import ReplicaState
from dida.storage.replication.views import first_view
from dida.storage.replication.views.first_view import FirstView
from dida.storage.replication.views.joining import Joining
from dida.storage.replication.views.leaving import Leaving
from dida.storage.replication.views.membership import Membership
from dida.storage.replication.views.next_view import NextView
from dida.storage.replication.views.view_change import ViewChange
from tools.bugs.deliberate import Bug
from tools.sweeps.simulator import network

BLACKOUTS = {"disks": "yes", "power": "0.7", "sync": "0.05", "lazy": "no", "partitions": "no", "runs": "0"}
MAJORITY = BLACKOUTS | {"membership": "majority"}
AVAILABLE = BLACKOUTS | {"membership": "available"}
ALONE = BLACKOUTS | {"armed": "none", "odd": "0"} | dict.fromkeys(("crash", "pause", "clog", "stop"), "100")
"""Nothing else happens: then nothing is lost at all."""
QUIET = dict.fromkeys(("crash", "pause", "clog", "stop", "cut", "turn"), "100") | {"armed": "none", "odd": "0"}
READS = ALONE | {"replicas": "2", "write_concern": "1", "clients": "8", "plain": "0", "power": "1.5", "sync": "0.1"}
"""Many read what others have just written."""
OFTEN = MAJORITY | {"replicas": "3", "power": "0.3"}
"""Changes of the view are begun, and given up, again and again."""
SMALL = {"replicas": "2", "write_concern": "1", "clients": "2", "keys": "1", "ping_interval": "0.2"}
BUSY = AVAILABLE | QUIET | {"clients": "6", "plain": "0", "keys": "2", "sync": "0.1", "power": "1"}
BUSY |= {"replicas": "2", "write_concern": "1"}
"""The disk of the home is often slower than that of the other one."""
SHIFTS = AVAILABLE | QUIET | SMALL | {"power": "5", "away": "10", "faults": "40"}
"""Some come back so late that the others have begun without them, and are not there when those come."""
HALTS = SHIFTS | {"replicas": "3", "power": "100", "halt": "1", "faults": "20"}
"""All shut down, one after the other, and come back in any order."""


def _replies_do_not_wait(self: Durable, output: Any, mark: int, out: list[Any], *rest: Any, **more: Any) -> None:
    if isinstance(output, Answer):
        out.append(output)
    else:
        SAY(self, output, mark, out, *rest, **more)


SAY = Durable.say


def _own_record_counts(self: Locks, home: str, wanted: Any) -> int:
    mark = PREPARE(self, home, wanted)
    return 0 if home == self.context.incarnation else mark


PREPARE = Locks.prepare


def _all_recovered(view: View, joins: Any) -> Any:
    return list(joins)


def _any_recovered_is_levelled(self: Membership, message: Any, now: float) -> Any:
    if self.context.view is None and self.context.recovered_view:
        self.joining.loaded = message.view
    return ON_FLUSH(self, message, now)


ON_FLUSH = Membership.on_flush


def _promises_are_forgotten(self: Recovery, entry: Any) -> None:
    if not isinstance(entry, Promised):
        TAKE(self, entry)


def _notes_are_ignored(self: Recovery, entry: Any) -> None:
    if not isinstance(entry, Noted):
        TAKE(self, entry)


TAKE = Recovery.take


def _no_output_waits_for_the_view(self: Durable, entry: Any, keys: Any = ()) -> int:
    number = PUT(self, entry, keys)
    self.entered = 0
    return number


PUT = Durable.put


def _begins_at_once(self: FirstView, requests: Any, waited: float, now: float) -> Any:
    return GO_ON(self, requests, FOREVER, now)


GO_ON = FirstView._go_on_with_quorum


def _empty_folders_begin(self: FirstView, started: float, fenced: bool, now: float) -> Any:
    config = self.context.config
    self.context.config = evolve(config, begin=True)
    try:
        return FIRST_MEMBERS(self, started, fenced, now)
    finally:
        self.context.config = config


FIRST_MEMBERS = FirstView.members


def _noted_whatever_is_here(self: Leaving, view: View, base: Any) -> None:
    TAKEN_OVER(self, view, base)
    self.successor = view


TAKEN_OVER = Leaving.taken_over


def _only_who_shuts_down_is_levelled(self: NextView, wanted: Any, now: float) -> Any:
    return tuple(member for member in LEAVERS(self, wanted, now) if not self.leaving.stays(member))


LEAVERS = NextView.leavers


DISK_BUGS = (
    Bug("answered before it is on disk", ((Durable, "say", _replies_do_not_wait),), ALONE),
    Bug(
        "reports what is not on disk",
        (
            (TimestampTable, "advertised_ts", property(lambda self: self._log.have)),
            (replica_state, "TRUNCATION_ENTRY_RECORDS", 1),
        ),
        ALONE | {"sync": "0.2"},
    ),
    Bug(
        "the home does not wait for its own disk",
        ((Locks, "prepare", _own_record_counts), (ReplicaContext, "is_synced", lambda self, mark: True)),
        BUSY,
    ),
    Bug("nodes that recovered any view count", ((first_view, "_holders_of", _all_recovered),), MAJORITY),
    Bug(
        "nodes that recovered an older view are levelled",
        ((first_view, "_holders_of", _all_recovered), (Membership, "on_flush", _any_recovered_is_levelled)),
        AVAILABLE,
    ),
    Bug(
        "a view that names an earlier life is refused",
        ((Membership, "_apply_missed_install", lambda *rest: False),),
        MAJORITY,
    ),
    Bug("a restarted node does not repeat its view", ((Joining, "_repeat_install", lambda *rest: None),), MAJORITY),
    Bug("a promise is forgotten at a restart", ((Recovery, "take", _promises_are_forgotten),), OFTEN),
    Bug(
        "a reply depends on what is not on disk",
        ((ReplicaState, "reply_ts", property(lambda self: self.value_ts)),),
        READS | {"gossip_delay": "0.3", "faults": "10"},
    ),
    Bug("a view is in force before it is on disk", ((Durable, "put", _no_output_waits_for_the_view),), MAJORITY),
    Bug("an empty folder begins a group", ((FirstView, "members", _empty_folders_begin),), SHIFTS),
    Bug(
        "a restarted group does not wait for old leases",
        ((FirstView, "_go_on_with_quorum", _begins_at_once),),
        MAJORITY | {"partitions": "yes", "spare": "0.5", "replicas": "3"} | QUIET,
    ),
    Bug("a note is ignored at the start", ((Recovery, "take", _notes_are_ignored),), HALTS),
    Bug(
        "a view is noted by a node that lacks a part of it",
        (
            (Leaving, "taken_over", _noted_whatever_is_here),
            (ViewChange, "_levelled", property(lambda self: self.members)),
        ),
        HALTS | {"gossip_delay": "0.3"},
    ),
    Bug(
        "what only a node with a full disk has is left out with it",
        ((NextView, "leavers", _only_who_shuts_down_is_levelled),),
        {"disks": "yes", "full": "0.5", "gossip_delay": "0.3", "runs": "0", "partitions": "no", "pause": "100"},
    ),
    Bug(
        "a restart with its disk under the old component",
        ((network, "incarnation_name", lambda node: f"{node.number}:1"),),
        ALONE,
    ),
)
