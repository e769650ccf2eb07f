"""What storage nodes write on their disks: the entries of nodes in a simulation, with crashes, joins and stops."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from dida.protocols.replication.views import Member
from dida.protocols.wire import grammar
from dida.storage.disk.log import Log, read
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Entry
from dida.storage.replication.state.recovery import Recovered
from tools.sweeps.simulator.scenario import Simulation, plan_of

ME = Member("1:x", 1, "s1", "http://127.0.0.1:1")


def lives(seed: int, **plan: str) -> Iterator[tuple[list[Entry], Config]]:
    """Return what each node has written, and its configuration."""
    wanted = {"disks": "yes", "runs": "0", "clients": "6", "tellers": "0", "crash": "1", "stop": "1", **plan}
    simulation = Simulation(seed, plan=plan_of(seed, {"rare": "no", **wanted}))
    simulation.run()
    for node in simulation.cluster.nodes.values():
        yield node.disk, simulation.cluster.config


def write(folder: Path, entries: Iterable[Entry]) -> None:
    """Write entries as a node does."""
    log = Log(folder, read(folder))
    for entry in entries:
        log.write(grammar.encode_object(entry) + b"\n")
        log.sync()
    log.close()


def records_of(recovered: Recovered) -> dict[str, list[Any]]:
    """Return the records of a former life, with all versions."""
    store = recovered.state.store
    return {key: [(e.version, e.value, e.id) for e in store.versions(key)] for key in sorted(store)}
