"""Deliberate bugs in packs and in their format, each of which the simulator must find."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dida.protocols.wire.live import LEDGER_FORMAT
from dida.scheduler.ledger import ledger
from dida.scheduler.ledger.ended.packed_runs import PackedRun, PackedRuns
from dida.scheduler.ledger.ended.results import Results
from dida.scheduler.ledger.ended.retention import Retention
from dida.scheduler.ledger.life.packing import Packing
from dida.scheduler.ledger.store import packs
from dida.scheduler.ledger.store.packs import Packs
from dida.scheduler.ledger.store.table import Table
from tools.bugs.deliberate import QUIET, Bug, around

PACKS = QUIET | {"replicas": "1", "durable": "4", "faults": "6", "pause": "50", "packs": "2"}
"""Little happens besides packing and failovers."""
DROPS = PACKS | {"packed_runs": "2"}
UPGRADES = PACKS | {"releases": "upgrade"}


def _nothing(*arguments: Any) -> None:
    pass


def _by_hash_alone(it: Packs[Any], name: str) -> Iterator[Any]:
    for pack in it._candidates(hash := packs._hash(name)):
        for at in packs._offsets(pack.index, 5, hash):
            yield it.items(pack)[pack.index[at + 4]]


def _not_stored(method: Any, it: Packs[Any], *arguments: Any) -> None:
    dirty = dict(it._table._dirty)
    method(it, *arguments)
    it._table._dirty = dirty


def _row_stays(delete_row: Any, retention: Retention, job: Any) -> None:
    delete_row(retention, job)
    del retention._table._dirty[type(job), job.id]


def _at_once(raise_format: Any, table: Table, known_to_all: int) -> None:
    raise_format(table, LEDGER_FORMAT)


def _only_in_memory(raise_format: Any, table: Table, known_to_all: int) -> None:
    dirty = dict(table._dirty)
    raise_format(table, known_to_all)
    table._dirty = dirty


def _without_history(run: PackedRun) -> Table:
    return Table({})


PACK_BUGS = tuple(
    Bug(f"packs: {name}", patches, plan)
    for name, patches, plan in (
        ("a new pack is not stored", around(Packs, "add", _not_stored), PACKS),
        ("a packed run keeps its row", around(Retention, "delete_row", _row_stays), PACKS),
        ("a history is left out", ((Packing, "gather", lambda it, job: PackedRun(job)),), PACKS),
        ("a packed history is not read", ((PackedRun, "table", _without_history),), PACKS),
        ("names are not compared", ((Packs, "find", _by_hash_alone),), PACKS),
        ("a successor does not index them", ((Packs, "load", lambda it: iter(())),), PACKS),
        ("a rewritten pack is not stored", around(Packs, "_rewrite", _not_stored), PACKS),
        ("a deleted run is only hidden", ((PackedRuns, "erase", _nothing),), PACKS),
        ("the key of a packed run is not found", ((PackedRuns, "with_key", _nothing),), PACKS),
        ("keys go with their pack", ((Retention, "_drop_pack", lambda it, pack: it._packed.drop(pack)),), DROPS),
        ("a packed key is not found", ((Retention, "_packed_key", _nothing),), DROPS),
        ("packed runs are not listed", ((PackedRuns, "newest_first", lambda *rest: iter(())),), PACKS),
        ("an expired result is shown", ((Results, "_has_expired", lambda *rest: False),), PACKS),
        ("the format rises before the upgrade", around(ledger, "raise_format", _at_once), UPGRADES),
        ("the format rises without its row", around(ledger, "raise_format", _only_in_memory), UPGRADES),
    )
)
