"""Flows of short steps on real processes: `python -m tools.scenarios.payments crashes`.

The flows transfer money and call a mock API, while other clients audit the same accounts and transfer among them.
`crashes`: workers, the leader, storage nodes and then all nodes are killed.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any

import dida
from dida.errors import TIMED_OUT, UNAVAILABLE, UNKNOWN_OUTCOME
from dida.scheduler.ledger.replay.atomic import RAN_AHEAD
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem, despite_outages
from tools.scenarios.bank import ACCOUNTS, TRANSFER, Work, audit_and_transfer, in_a_step, load

VICTIMS = "w1 leader coordinator w2 leader coordinator"
PLANS = (
    "private private private call private private",
    "shared shared shared call shared call",
    "private shared private private call call ordinary private shared",
    "call private private ordinary shared shared private call",
)
"""The steps of the flows. A `call` goes to the API, and the others are transfers. An `ordinary` one lacks `inline`."""
OPERATORS = """
import json, socket
import dida

def apply(ctx, counter, source, target):
    ctx.state.update(source, int, lambda n: n - 7, default=0)
    balance = ctx.state.update(target, int, lambda n: n + 7, default=0)
    return [ctx.state.update(counter, int, lambda n: n + 1, default=0), balance]

@dida.operator(atomic=True, inline=True)
def move_inline(ctx, counter: str, source: str, target: str) -> list[int]:
    return apply(ctx, counter, source, target)

@dida.operator(atomic=True)
def move(ctx, counter: str, source: str, target: str) -> list[int]:
    return apply(ctx, counter, source, target)

@dida.operator(inline=True)
def notify(port: int, name: str, position: int, earlier: list[list[int]]) -> list[int]:
    with socket.create_connection(("127.0.0.1", port), 60) as api:
        api.sendall(json.dumps([name, position, earlier]).encode() + b"\\n")
        return [int(api.makefile().readline())]

@dida.flow
async def payments(flow, port: int, name: str, counter: str, steps: list[list[str]]) -> list[list[int]]:
    results = []
    for kind, *accounts in steps:
        if kind == "call":
            results.append(await flow.call(notify, port, name, len(results), list(results)))
        else:
            results.append(await flow.call(move if kind == "ordinary" else move_inline, counter, *accounts))
    return results
"""


class Api(ThreadingTCPServer):
    """Answers each call with a new receipt, and records it by flow as (position, earlier results, receipt)."""

    request_queue_size = 100
    daemon_threads = True

    def __init__(self) -> None:
        calls: dict[str, list[tuple[int, Any, int]]] = defaultdict(list)
        receipts = itertools.count()

        class Call(StreamRequestHandler):
            def handle(self) -> None:
                if line := self.rfile.readline():
                    name, position, earlier = json.loads(line)
                    calls[name].append((position, earlier, receipt := next(receipts)))
                    time.sleep(0.02)  # so that faults find calls in flight
                    self.wfile.write(b"%d\n" % receipt)

        super().__init__(("127.0.0.1", 0), Call)
        self.calls = calls


class Payments:
    """Runs flows and checks their results. Each client has a counter, to which each of its transfers adds one."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._flows = Counter[str]()
        self._transfers = Counter[str]()
        self._private = Counter[str]()
        self._results: dict[str, list[list[int]]] = {}

    def pay(self, d: dida.Client, counter: str) -> int:
        """Run one flow, and return how many this client has run."""
        self._run(d, counter, random.choice(PLANS))
        return self._flows[counter]

    def runs_ahead(self, d: dida.Client) -> bool:
        """Run one flow on private keys, and return whether one of its steps has run ahead."""
        children = despite_outages(self._run(d, "probe", PLANS[0]).children).children
        runs = (despite_outages(partial(_status, d, child["run"])) for child in children if "run" in child)
        return any(run["steps"][0].get("why") == RAN_AHEAD for run in runs)

    def _run(self, d: dida.Client, counter: str, plan: str) -> Any:
        name, own = f"{counter}/{self._flows[counter]}", [f"{counter}/from", f"{counter}/to"]
        steps = [[kind, *(own if kind == "private" else random.sample(ACCOUNTS, 2))] for kind in plan.split()]
        port = self._api.server_address[1]
        run = despite_outages(lambda: d.options(key=name).submit("payments", port, name, counter, steps))
        results = self._results[name] = despite_outages(lambda: run.value(60))
        for kind, result in zip(plan.split(), results, strict=True):
            self._transfers[counter] += kind != "call"
            self._private[counter] += kind == "private"
            problem = f"{name} lost or doubled a transfer: {plan} gave {results}"
            assert kind == "call" or result[0] == self._transfers[counter], problem
            assert kind != "private" or result[1] == 7 * self._private[counter], problem
        self._flows[counter] += 1
        return run

    def check(self, d: dida.Client) -> None:
        """Compare the records and the API's calls with the results of all flows, once they have ended."""
        assert sum(d.state.get(account, int) for account in ACCOUNTS) == 100 * len(ACCOUNTS)
        for counter, count in self._transfers.items():
            stored = [d.state.get(key, int, default=0) for key in (counter, f"{counter}/from", f"{counter}/to")]
            assert stored == [count, -7 * self._private[counter], 7 * self._private[counter]], (counter, count, stored)
        repeats = 0
        for name, results in self._results.items():
            calls = self._api.calls[name]
            story = f"{name} recorded {results}, and the API saw {calls}"
            assert all(seen == results[:at] for at, seen, _ in calls), f"an uncommitted result left: {story}"
            recorded = {at: result for at, result in enumerate(results) if len(result) == 1}
            assert {at: [receipt] for at, _, receipt in calls} == recorded, f"a recorded step ran again: {story}"
            repeats += len(calls) - len(recorded)
        sys.stdout.write(
            f"{self._flows.total()} flows, {self._transfers.total()} transfers; {repeats} unrecorded calls repeated\n"
        )


def _status(d: dida.Client, run: str) -> Any:
    return d.find(run).status()


@contextmanager
def paying(
    connect: Callable[[], dida.Client], others: Sequence[Work] = ()
) -> Iterator[tuple[Callable[[str], None], Callable[[], bool]]]:
    """Run flows beside an auditor and `others`. Yield the `progress` function of `load`, and `runs_ahead`."""
    with Api() as api, connect() as d:
        Thread(target=api.serve_forever, args=(0.02,)).start()
        try:
            payments = Payments(api)
            despite_outages(lambda: d.storage.commit({}, dict.fromkeys(ACCOUNTS, "100")))
            works = [*[payments.pay] * 6, audit_and_transfer, *others]
            with load(connect, works, (TIMED_OUT, UNAVAILABLE, UNKNOWN_OUTCOME)) as progress:
                yield progress, lambda: payments.runs_ahead(d)
            payments.check(d)
        finally:
            api.shutdown()


def crashes(folder: Path) -> None:
    """Each transfer applies once, the total stays the same, and no recorded call is repeated, whatever is killed."""
    (folder / "operators" / "bank.py").write_text(TRANSFER)
    with DurableSystem(folder) as system, paying(system.connect, [in_a_step]) as (progress, runs_ahead):
        for victim in VICTIMS.split():
            until("steps run ahead", runs_ahead)
            id = system.nodes["s1"].ask("home account/0").split()[2] if victim == "coordinator" else victim
            progress(f"killed {system.crash(id)}")
        until("steps run ahead", runs_ahead)
        for node in system.nodes.values():
            node.kill()
        system.start(*system.ports)
        progress("killed all")


@contextmanager
def _folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        (operators := Path(folder) / "operators").mkdir()
        (operators / "payments.py").write_text(OPERATORS)
        yield Path(folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", choices=("crashes",))
    parser.parse_args()
    with _folder() as folder:
        crashes(folder)


if __name__ == "__main__":
    main()
