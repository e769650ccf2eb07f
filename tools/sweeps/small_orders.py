"""Plays every small order of starts, stops, cuts and writes on two or three simulated storage nodes.

    python -m tools.sweeps.small_orders [--every N] [--fates FILE]

It fails if an order leaves an acknowledged update without a copy. `--fates` writes what became of each
update as lines of JSON, so that two commits can be compared.

An order is a list of steps: `+12` starts s1 and s2, `^1` starts s1 shortly before the next step, `k1` kills it, `t1`
stops it, `w1` writes a new key there, and `|1` cuts it off or heals the cut.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from itertools import islice, permutations, product
from multiprocessing import Pool
from random import Random
from typing import Any, NamedTuple, TextIO

import click

from dida.protocols.wire.messages import Create, Ok, Reply
from dida.storage.replication.base.config import Config
from dida.storage.replication.replica import Replica
from tools.sweeps.simulator.last_copies import updates_of
from tools.sweeps.simulator.network import Cluster, Network, digest
from tools.sweeps.simulator.node import Node

CONFIG = Config(ping_interval=0.2, ping_timeout=0.5, start_deadline=4.0, older_deadline=600.0)
SHORT_REST = 1.4
LONG_REST = 5.6
"""The seconds after a step: well below the start deadline, and above it."""
DEPTH = 5
"""The most steps before the last write. Nodes with disks first start together, and then get two steps fewer."""
DESTROYED = "destroyed"


class Order(NamedTuple):
    """Some nodes, and what happens to them. A node is named by its digit."""

    nodes: str
    with_disks: str
    with_lists: str
    """The nodes whose `--storage` names all nodes. The others know none."""
    steps: tuple[str, ...]

    def __str__(self) -> str:
        return f"{len(self.nodes)}/{self.with_disks or '-'}/{self.with_lists}: {' '.join(self.steps)}"


class Daemons:
    """The simulated nodes of one order."""

    def __init__(self, order: Order) -> None:
        self._cluster = Cluster(Random(1), len(order.nodes), CONFIG, Network(mean_delay=0.001, sync=0.001))
        self._cluster.disks = True
        self._cluster.on_reply = self._on_reply
        self._nodes = {str(node.number): node for node in self._cluster.nodes.values()}
        for digit, node in self._nodes.items():
            node.is_diskless = digit not in order.with_disks
            node.named = None if digit in order.with_lists else ()
        self._replies: dict[str, Reply] = {}
        self._writes = 0

    def take(self, step: str) -> None:
        """Take a step, and let the nodes come to rest."""
        verb, nodes = step[0], [self._nodes[digit] for digit in step[1:]]
        if verb in "+^":
            for node in nodes:
                self._cluster.start(node)
            self._rest(LONG_REST if verb == "+" else SHORT_REST)
        elif verb in "kt":
            self._end(nodes[0], is_graceful=verb == "t")
            self._rest(SHORT_REST)
        elif verb == "w":
            self._write(nodes[0])
        else:
            self._toggle_cut(nodes[0])
            self._rest(LONG_REST)

    def fates(self) -> dict[str, str]:
        """Heal the network, and return what has become of each acknowledged update."""
        self._cluster.cut.clear()
        self._rest(7.0)
        return {key: self._fate(key) for key, reply in self._replies.items() if isinstance(reply, Ok)}

    def _fate(self, key: str) -> str:
        update, copies = (key, "v"), self._cluster.last_copies
        serving = [each.context.serving and update in updates_of(each.state) for each in self._running()]
        if any(serving):
            return "served" if all(serving) else "served by one of two groups"
        if update in copies.in_backups:
            return "in a backup"
        if update in copies.in_orphans:
            return "in an orphans file"
        return "ended with its last holder" if copies.accounts_for(update) else DESTROYED

    def _end(self, node: Node, is_graceful: bool) -> None:
        if is_graceful:
            self._cluster.stop(node, 3.0)
            self._cluster.run(self._cluster.now + 4.0, lambda: node.replica is None)
        self._cluster.crash(node)

    def _write(self, node: Node) -> None:
        self._writes += 1
        key = f"k{self._writes}"
        if node.replica is not None and node.replica.context.serving:
            self._cluster.ask(node.url, Create(key, "v"), key)
            self._cluster.run(self._cluster.now + 2.0, lambda: key in self._replies)
            self._cluster.run(self._cluster.now + 0.1)

    def _on_reply(self, token: Any, reply: Reply, node: Node) -> None:
        self._replies[token] = reply

    def _toggle_cut(self, node: Node) -> None:
        cut = self._cluster.cut
        if cut:
            cut.clear()
            return
        for other in self._nodes.values():
            if other is not node:
                cut[node.url, other.url] = cut[other.url, node.url] = True

    def _rest(self, seconds: float) -> None:
        self._cluster.run(self._cluster.now + 0.05)
        self._cluster.run(self._cluster.now + seconds, self._is_one_group)
        self._cluster.run(self._cluster.now + 0.05)

    def _running(self) -> list[Replica]:
        return [node.replica for node in self._nodes.values() if node.replica is not None]

    def _is_one_group(self) -> bool:
        replicas = self._running()
        if not all(each.context.serving and each.context.complete for each in replicas):
            return False
        return len({(each.context.view_name, digest(each)) for each in replicas}) <= 1


def _restarts() -> Iterator[Order]:
    """Yield orders of three disks: s1 outlives the others, they may run without it, and all start in any order."""
    interludes: list[tuple[str, ...]] = [()]
    for end in "kt":
        for digit in "23":
            interludes += [(f"+{digit}", end + digit), (f"+{digit}", f"w{digit}", end + digit)]
        for first, last in permutations("23"):
            ends = end + first, end + last
            interludes += [("+23", *ends), ("+23", f"w{first}", *ends), ("+23", ends[0], f"w{last}", ends[1])]

    for last_write, interlude, digits, start in product([(), ("w1",)], interludes, permutations("123"), "^+"):
        starts = start + digits[0], start + digits[1], f"+{digits[2]}"
        yield Order("123", "123", "123", ("+123", "w1", "k2", "k3", *last_write, "k1", *interlude, *starts))


def _sequences(nodes: str, steps: tuple[str, ...], running: frozenset[str], left: int) -> Iterator[tuple[str, ...]]:
    """Yield every continuation of at most `left` steps that ends with a write, and then starts the other nodes."""
    last = steps[-1] if steps else ""
    if last.startswith("w"):
        heal = ("|1",) if steps.count("|1") % 2 else ()
        for digits in permutations(sorted(set(nodes) - running)):
            yield (*steps, *heal, *(f"+{digit}" for digit in digits))
    if not left:
        return

    for digit in nodes:
        if digit not in running:
            yield from _sequences(nodes, (*steps, f"+{digit}"), running | {digit}, left - 1)
            continue
        for end in "kt":
            yield from _sequences(nodes, (*steps, end + digit), running - {digit}, left - 1)
        if last != f"w{digit}":
            yield from _sequences(nodes, (*steps, f"w{digit}"), running, left - 1)
    if last != "|1":
        yield from _sequences(nodes, (*steps, "|1"), running, left - 1)


def all_orders() -> Iterator[Order]:
    """Yield the orders, always in the same sequence."""
    yield from _restarts()
    for with_disks, with_lists in product(("", "1", "2", "12"), ("12", "1", "2")):
        if with_disks:
            found = _sequences("12", ("+12",), frozenset("12"), DEPTH - 2)
        else:
            found = _sequences("12", (), frozenset(), DEPTH)
        yield from (Order("12", with_disks, with_lists, steps) for steps in found)
    for with_lists in ("123", "23", "12"):
        yield from (Order("123", "", with_lists, steps) for steps in _sequences("123", (), frozenset(), DEPTH))


def play(order: Order) -> dict[str, str]:
    """Return what becomes of each update that is acknowledged in an order."""
    daemons = Daemons(order)
    for step in order.steps:
        daemons.take(step)
    return daemons.fates()


@click.command(help=__doc__)
@click.option("--every", default=1, type=click.IntRange(1), help="Play only every Nth order.")
@click.option("--fates", type=click.File("w"), help="Write each order's outcome to this file.")
def main(every: int, fates: TextIO | None) -> None:
    orders = list(islice(all_orders(), 0, None, every))
    counts: Counter[str] = Counter()
    with Pool() as pool:
        for order, found in zip(orders, pool.imap(play, orders, chunksize=20), strict=True):
            counts.update(set(found.values()))
            if DESTROYED in found.values():
                click.echo(f"{order}: {found}")
            if fates is not None:
                fates.write(json.dumps([str(order), found]) + "\n")

    click.echo(f"{len(orders):,} orders; in so many of them an update is")
    for fate, count in counts.most_common():
        click.echo(f"{count:7,}  {fate}")
    raise SystemExit(1 if counts[DESTROYED] else 0)


if __name__ == "__main__":
    main()
