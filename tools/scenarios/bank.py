"""Transactions on real processes: `python -m tools.scenarios.bank crashes`.

`crashes`: 20 clients transfer among 10 accounts while the coordinator, the workers and then all nodes are killed.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Event

import dida
from dida.errors import TIMED_OUT, UNAVAILABLE, UNKNOWN_OUTCOME
from tools.harness.nodes import ROOT, NodeProcess, free_port, until

STORAGE, WORKERS = ("s1", "s2", "s3"), ("w1", "w2")
ACCOUNTS = [f"account/{number}" for number in range(10)]
STEPS = 30
TRANSFER = """
import dida
from tools.scenarios.bank import transfer

@dida.operator(atomic=True)
def Transfer(ctx: dida.Context, counter: str) -> int:
    return transfer(counter, ctx.state)
"""

Work = Callable[[dida.Client, str], int]
"""One operation of a client. It adds one to the client's counter record, and returns the new count."""


class System:
    """Three storage nodes, two workers and a scheduler, with data directories."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports = {id: free_port() for id in (*STORAGE, *WORKERS, "sc1")}
        self.nodes: dict[str, NodeProcess] = {}
        (folder / "operators").mkdir()

    def start(self, *ids: str, wait: bool = True) -> None:
        """Start nodes, and with `wait`, wait until they are ready."""
        members = [f"--storage={id[1]}={id}@127.0.0.1:{self.ports[id]}" for id in STORAGE]
        workers = [f"--worker={id}=127.0.0.1:{self.ports[id]}" for id in WORKERS]
        for id in ids:
            words = {
                "s": ["dida-storage", "--replica", id[-1], "--data", id, *members],
                "w": ["dida-worker"],
                "sc": ["dida-scheduler", "--data", id, *members, *workers],
            }[id[:-1]] + ["--id", id, "--url", f"http://127.0.0.1:{self.ports[id]}"]
            self.nodes[id] = NodeProcess(*words, folder=self.folder, port=self.ports[id])
        for id in ids if wait else ():
            self.nodes[id].wait_ready(60)

    def stop(self, id: str) -> None:
        """Shut a node down gracefully."""
        self.nodes[id].ask_to_end()
        self.nodes[id].wait_end(60)

    def connect(self) -> dida.Client:
        """Return a new client."""
        return dida.connect(f"127.0.0.1:{self.ports['sc1']}")


@contextmanager
def load(
    connect: Callable[[], dida.Client], works: Sequence[Work], tolerated: Sequence[str] = ()
) -> Iterator[Callable[[str], None]]:
    """Run a client for each work, checking its counter. Yield a function that waits until all have made progress."""
    over = Event()
    counts = [0] * len(works)
    errors: list[str] = []

    def client(number: int) -> None:
        uncertain = 0
        with connect() as d:
            d.state.set(f"count/{number}", 0)
            while not over.wait(0.005):
                try:
                    count = works[number](d, f"count/{number}")
                except dida.DidaError as problem:
                    if problem.code not in tolerated:
                        raise
                    errors.append(problem.code)
                    uncertain += problem.code == UNKNOWN_OUTCOME or works[number] is in_a_step
                    continue
                uncertain -= (extra := count - counts[number] - 1)
                assert extra >= 0, f"client {number} lost an update: {count} follows {counts[number]}"
                assert uncertain >= 0, f"client {number} has a doubled update: {count} follows {counts[number]}"
                counts[number] = count

    def progress(event: str) -> None:
        goals = [count + 3 for count in counts]
        until(
            f"progress after {event}", lambda: any(c.done() for c in clients) or all(map(int.__ge__, counts, goals)), 60
        )
        for each in clients:
            if each.done():
                each.result()
        sys.stdout.write(f"{event}: {sum(counts)} operations, at least {min(counts)} per client; errors: {errors}\n")

    with ThreadPoolExecutor(len(works)) as threads:
        clients = [threads.submit(client, number) for number in range(len(works))]
        try:
            progress("start")
            yield progress
        finally:
            over.set()
    for each in clients:
        each.result()


def transfer(counter: str, tx: dida.State) -> int:
    """Move money between two random accounts."""
    source, target = random.sample(ACCOUNTS, 2)
    tx.update(source, int, lambda n: n - 7)
    tx.update(target, int, lambda n: n + 7)
    return tx.update(counter, int, lambda n: n + 1)


def audit_and_transfer(d: dida.Client, counter: str) -> int:
    """Check the total, then transfer in a client's transaction."""
    total = d.storage.transact(lambda tx: sum(tx.get(account, int) for account in ACCOUNTS))
    assert total == 100 * len(ACCOUNTS), f"the total is {total}"
    return d.storage.transact(partial(transfer, counter))


def in_a_step(d: dida.Client, counter: str) -> int:
    """Transfer in an atomic step."""
    return int(d.run(counter, ["Transfer"]).result(60).output)


def crashes(system: System) -> None:
    """No transfer is torn, lost or doubled, and every client makes progress after every fault."""
    (system.folder / "operators" / "bank.py").write_text(TRANSFER)
    system.start(*system.ports)
    with system.connect() as d:
        d.storage.commit({}, dict.fromkeys(ACCOUNTS, "100"))
    with load(
        system.connect, [audit_and_transfer, in_a_step] * 10, (TIMED_OUT, UNAVAILABLE, UNKNOWN_OUTCOME)
    ) as progress:
        for victim in ("coordinator", "coordinator", *WORKERS):
            id = victim if victim in WORKERS else system.nodes["s1"].ask("home account/0").split()[2]
            system.nodes[id].kill()
            progress(f"killed {id}")
            system.start(id)
        for node in system.nodes.values():
            node.kill()
        system.start(*system.ports)
        progress("killed all")


def check_out(release: str, folder: Path) -> Path:
    """Return the source tree of a release, taken from the git history and placed in `folder`."""
    tree = folder / "release"
    subprocess.run(["git", "clone", "-q", "--no-checkout", ROOT, tree], check=True)
    subprocess.run(["git", "-C", tree, "checkout", "-q", release], check=True)
    return tree


def main() -> None:
    scenarios = {"crashes": crashes}
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("scenario", choices=scenarios)
    scenario = scenarios[options.parse_args().scenario]
    with tempfile.TemporaryDirectory() as folder:
        system = System(Path(folder))
        try:
            scenario(system)
        except Exception:
            sys.stderr.writelines(f"{id}: {node.output[-1000:]}\n" for id, node in system.nodes.items())
            raise
        finally:
            for node in system.nodes.values():
                node.kill()


if __name__ == "__main__":
    main()
