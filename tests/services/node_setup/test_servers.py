"""A scheduler of a cluster learns from its machine's files which servers have joined."""

from types import SimpleNamespace

import msgspec
from twisted.application.service import MultiService
from twisted.internet.task import Clock

from dida.machine.cluster.folder import STATE, Machine, MachineFolder
from dida.protocols.connections import tls
from dida.protocols.wire.cluster import ClusterSettings, Member, Ports, Roster
from dida.services.node_setup import servers


def test_only_servers_that_have_joined_and_are_still_listed_count(tmp_path, monkeypatch):
    settings = ClusterSettings(("host1", "host2", "host3"), Ports(), 3600)
    (tmp_path / STATE).write_bytes(msgspec.json.encode(Machine("host1", "server", settings, "key1")))
    folder, clock, told = MachineFolder(tmp_path), Clock(), []
    monkeypatch.setattr(tls, "mine", lambda: SimpleNamespace(folder=tmp_path))

    def add(news):
        folder.update_roster(lambda roster: roster.merged(news))

    def known():
        clock.advance(servers.POLL_INTERVAL)
        joined, removed = told[-1]
        return [str(each) for each in joined], set(removed)

    add(Roster({"key1": Member("host1", "server", 1), "laptop": Member("host3", "admin", 1)}))
    servers.following_roster(MultiService(), clock, lambda *news: told.append(news)).startService()
    assert known() == (["sc1=host1:2000"], set())
    add(Roster({"key2": Member("host2", "server", 2)}))
    assert known() == (["sc1=host1:2000", "sc2=host2:2000"], set())
    folder.learn(msgspec.structs.replace(settings.server_list, leaving="host2").without_leaver())
    assert known() == (["sc1=host1:2000"], set()), "while it has keys, its scheduler could still take over"
    add(Roster(removed={"key2": True}))
    assert known() == (["sc1=host1:2000"], {"host2"})
