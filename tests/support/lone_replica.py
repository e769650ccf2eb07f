"""One replica in a given state, for tests that play the part of all its peers."""

from __future__ import annotations

from typing import Any

from attrs import evolve

from dida.base.addresses import Address, StorageAddress
from dida.protocols.replication.records import Prepared, Range, Record
from dida.protocols.replication.views import Member, View
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.outputs import Send
from dida.storage.replication.base.streams import commit_stream
from dida.storage.replication.replica import Replica
from dida.storage.replication.state.recovery import replay


def member(number: int, life: int = 1, disk: bool = True) -> Member:
    return Member(f"{number}:{life}", number, f"s{number}", f"node:{5000 + number}", f"f{number}" if disk else "")


def view_of(replicas: str, number: int = 5, disks: bool = True, **fields: Any) -> View:
    """Return a view of the first lives of these replicas, such as "134". The first of them has led the change."""
    members = tuple(member(int(each), disk=disks) for each in replicas)
    return View(number, members[0].incarnation, members, **fields)


def started(me: Member, count: int = 3, recovered: View | None = None, **options: Any) -> Replica:
    """Return one of `count` named replicas at time 0, in no view. Its disk may have a complete view."""
    config = Config(**{"ping_timeout": 2.0, "start_deadline": 30.0, "older_deadline": 600.0, **options})
    named = tuple(StorageAddress(n, f"s{n}", Address("node", 5000 + n)) for n in range(1, count + 1))
    on_disk = replay([], config, me, 0.0) if me.folder else None
    if recovered is not None:
        on_disk = evolve(on_disk, incarnation=f"{me.replica}:1", view=recovered, complete=True)
    return Replica(config, me, named, 0.0, recovered=on_disk)


def in_view(number: int, view: View, **options: Any) -> Replica:
    """Return a member that has entered a view at time 0, and has heard nothing since."""
    replica = started(view.member(f"{number}:1"), len(view.members), **options)
    replica.joining.loaded = view.previous
    replica.membership.on_install(view.leader, view, {}, 0.0)
    assert replica.context.view == view
    sent(replica, object)
    return replica


def sent(replica: Replica, kind: type) -> list[Send]:
    """Return the messages of one kind that a replica has sent since the last call, once its disk has synced."""
    context = replica.context
    if context.disk is not None:
        context.disk.finish_input({}, {})
        context.disk.on_synced(context.disk.last, for_certain=True)
        context.out += context.disk.take_due(True)
    outputs, context.out = context.out, []
    return [each for each in outputs if isinstance(each, Send) and isinstance(each.message, kind)]


def write_of(stream: str) -> Range:
    """Return the first update of a stream."""
    return Range(stream, 0, (Record(stream, 1, {}, "written", 1, int(stream[0]), "value"),))


def prepared_by(home: str) -> Prepared:
    return Prepared(home, 1, 1, Record(commit_stream(home), 0, {}, "prepared", 1, int(home[0]), "value"))
