"""Commits on three members, beside etcd's transactions. Clients connect to the coordinator, or to etcd's leader."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from benchmarks.common import peers
from benchmarks.common.bench import Bench
from benchmarks.common.nodes import storage
from benchmarks.common.report import Beside, Figure, Row, Target
from benchmarks.storage.swaps import clients, commits, etcd_grpc, etcd_json, writes

GRPC, JSON = "etcd, gRPC", "etcd, JSON gateway"


def transactions(bench: Bench) -> Iterator[Row]:
    """etcd always syncs, on a majority. DIDA waits for all members."""
    with ExitStack() as stack:
        sides = {}
        for mode in ("in memory", "with fsync"):
            port = stack.enter_context(storage(3, "--membership", "majority", disks=mode == "with fsync")).ports[1]
            sides[mode] = clients(port, commits, "one")
            sides[f"two-key commit {mode}"] = clients(port, partial(commits, size=2), "two")
        if leader := bench.peer(stack, "etcd", peers.etcd()):
            sides |= {GRPC: clients(leader, etcd_grpc, "one"), JSON: clients(leader, etcd_json, "two")}
        turns = bench.in_turns(*(partial(stack.enter_context(side), bench.seconds) for side in sides.values()))
    loads = dict(zip(sides, turns, strict=True))
    rates = {name: Figure.median([load.rate for load in side], "/s") for name, side in loads.items()}
    for mode, least in (("in memory", 1.1), ("with fsync", 0.84)):
        target, pair = Target(least, least=True, ratio=True), f"two-key commit {mode}"
        etcd = tuple(
            Beside(name, rates[name], target if name == GRPC else None) for name in (GRPC, JSON) if name in rates
        )
        yield Row(group="transactions", what=f"compare-and-swap {mode}", dida=rates[mode], beside=etcd, raw=loads)
        one = Beside("one key", rates[mode])
        yield Row(group="transactions", what=pair, dida=rates[pair], beside=(one,))


def write_concern(bench: Bench) -> Iterator[Row]:
    """Plain writes with fsync under `majority`, at the default write concern and at 1."""
    with ExitStack() as stack:
        sides = []
        for concern in ((), ("--write-concern", "1")):
            port = stack.enter_context(storage(3, "--membership", "majority", *concern, disks=True)).ports[1]
            sides.append(partial(stack.enter_context(clients(port, writes, "one")), bench.seconds))
        turns = bench.in_turns(*sides)
    majority, one = (Figure.median([load.rate for load in side], "/s") for side in turns)
    yield Row(group="transactions", what="write to a majority", dida=majority, beside=(Beside("concern 1", one),))
