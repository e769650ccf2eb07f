"""The bank workload: tellers run transactions beside the other clients, under the same faults.

Transfers and audits use the accounts, both as users' records and under the same names in the ledger; an empty account
is deleted. Rates are checked by transfers and changed by plain writes, compare-and-swap and commits that invite write
skew. Of each pair of seats only one may be created. Every value is `AMOUNT TAG`, where the tag names its request.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, TypeVar

from msgspec.structs import replace

from dida import errors
from dida.base.timestamps import Timestamp, merged
from dida.base.versions import Version
from dida.protocols.replication.keys import stored_key
from dida.protocols.wire.messages import (
    Commit,
    Error,
    LedgerCommit,
    LedgerRead,
    No,
    Ok,
    Read,
    Replace,
    Reply,
    Request,
    Update,
    WatchKey,
    Write,
)
from dida.storage.replication.records.store import Store
from tools.sweeps.simulator.clients import DEADLINE
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.plan import Plan
from tools.sweeps.simulator.serializability import UNWRITTEN, Observation, serializable

TOTAL = 6
RETRIED = (errors.UNAVAILABLE, errors.UNKNOWN_OUTCOME, errors.FENCED)
ABANDONED = (errors.LOST_UPDATE, errors.SESSION_EXPIRED, errors.STORAGE_FULL)

_T = TypeVar("_T")
Script = Generator[Request, Reply, _T]
Checks = dict[str, Version | None]


class _Abandoned(Exception):
    """The operation ends without a known outcome."""


class Bank:
    """Runs the tellers' scripts on the cluster, and judges what they observed."""

    def __init__(self, cluster: Cluster, plan: Plan, rng: Random) -> None:
        self.cluster, self.plan, self.rng = cluster, plan, rng
        self.accounts, self.rates = self.keys("account", 4), self.keys("rate", 2)
        self.history: list[Observation] = []
        self.written: dict[str, set[str]] = {}
        """For each commit's tag, the accounts that it sets to a value."""
        self.refused: set[str] = set()
        """The tags of commits that were refused because a checked version was stale. Their values must never be stored.

        A commit is left out if it only failed checks for absence, since a late copy of it may still succeed.
        """
        self.stopping = False
        self.working = 0
        self._awaited: dict[Any, Script[None]] = {}
        self._tokens = count()

    def keys(self, prefix: str, number: int) -> list[str]:
        """Return `number` keys with this prefix that belong to the cluster's storage group."""
        mine = filter(self.cluster.holds, (f"{prefix}-{n}" for n in count()))
        return [next(mine) for _ in range(number)]

    def begin(self) -> None:
        """Start the tellers after a random delay.

        The first transaction makes the storage group switch to a single coordinator. The delay lets that switch happen
        amid traffic and faults.
        """
        delay = self.rng.uniform(0, self.plan.faults / 5)
        self.working = self.plan.tellers
        for number in range(self.plan.tellers):
            script = Teller(self, f"t{number}").work()
            self._send(script, next(script), delay)

    def _send(self, script: Script[None], request: Request, delay: float) -> None:
        cluster, token = self.cluster, ("bank", next(self._tokens))
        node = self.rng.choice([n for n in cluster.nodes.values() if n.replica] or list(cluster.nodes.values()))
        life, was_paused = (node.replica, node.pauses), node.paused
        self._awaited[token] = script
        cluster.say(f"teller request {token[1]} to {node.name}: {request}")
        cluster.at(delay, lambda: cluster.ask(node.url, request, token))
        impatient = not self.stopping and self.rng.random() < self.plan.stray
        patience = 0.001 if impatient else request.deadline + 0.1

        def time_out() -> None:
            if token in self._awaited and not impatient and node.replica and not was_paused:
                assert life != (node.replica, node.pauses), f"{node.name} did not answer {request} in time"
            self.on_reply(token, Error(errors.UNKNOWN_OUTCOME), node)

        cluster.at(delay + patience, time_out)

    def on_reply(self, token: Any, reply: Reply, node: Node) -> None:
        script = self._awaited.pop(token, None)
        if script is None:
            return
        self.cluster.say(f"teller request {token[1]}: {reply}")
        pause = 0.05 if isinstance(reply, Error) and reply.code in RETRIED else 0.003
        try:
            self._send(script, script.send(reply), self.rng.expovariate(1 / pause))
        except StopIteration:
            self.working -= 1

    def check(self, node: Node) -> None:
        """Assert that a node's accounts add up to `TOTAL`, so that no transfer is partly visible.

        A sum of 0 passes too, since the bank may not be open yet.
        """
        if self.plan.tellers and node.replica is not None and node.replica.context.view is not None:
            for ledger in (False, True):
                entries = [node.replica.state.store.current(stored_key(key, ledger)) for key in self.accounts]
                total = sum(_amount(entry.value) for entry in entries if entry is not None)
                assert total in (0, TOTAL), f"the accounts at {node.name} add up to {total}, not {TOTAL}"

    def judge(self, store: Store) -> list[str]:
        """Return what is wrong with the history, given the store that all members ended with."""
        wrong = [f"{self.working} tellers got no answer"] if self.working else []
        if self.plan.forks:
            return wrong
        keys = sorted({key for each in self.history for key in (*each.reads, *each.writes)})
        stored: dict[tuple[str, str], Version] = {}
        for key, entry in ((k, e) for k in keys for e in store.versions(k) if e.value):
            tag = _tag(entry.value)
            if stored.setdefault((key, tag), entry.version) != entry.version:
                wrong.append(f"{tag} was applied twice to {key!r}")
            if tag in self.refused:
                wrong.append(f"{tag} was refused, and is stored in {key!r}")
        # a plain write may be lost with its node
        kept = [
            x for x in self.history if not x.plain or all(stored.get((k, x.name)) == v for k, v in x.writes.items())
        ]
        newest = {key: current.version if (current := store.current(key)) else None for key in keys}
        end = self.cluster.now + 1
        problem = serializable([*kept, Observation("the final state", end, end, _known(newest), {})])
        return [*wrong, problem] if problem else wrong


class Teller:
    """A simulated bank client. It sends each request to a random node, and retries an update with the same id."""

    def __init__(self, bank: Bank, name: str) -> None:
        self.bank, self.name, self.rng = bank, name, bank.rng
        self.after: Timestamp = {}
        self.number = self.session = 0
        self.floors: dict[str, Version] = {}
        """For each key, the version last seen in a commit's reply.

        No later read of this teller may return an older one, unless both sides of a partition keep serving.
        """

    @property
    def tag(self) -> str:
        return f"{self.name}-{self.session}:{self.number}"

    def work(self) -> Script[None]:
        jobs = (self.transfer, self.audit, self.skew, self.reserve, self.write, self.swap, self.overwrite, self.watch)
        while not self.bank.stopping:
            self.number += 1
            with suppress(_Abandoned):
                yield from self.rng.choices(jobs, (6, 2, 3, 1, 5, 1, 1, 1))[0]()

    def in_ledger(self) -> bool:
        """Randomly decide whether to use the ledger's key namespace. Never do so if a scheduler uses it."""
        return self.rng.random() < 0.3 and not self.bank.plan.durable

    def transfer(self) -> Script[None]:
        bank, ledger = self.bank, self.in_ledger()
        pair = self.rng.sample(bank.accounts, 2)
        checks, amounts = yield from self.read([*pair, self.rng.choice(bank.rates)], ledger)
        target, source = sorted(pair, key=amounts.__getitem__)
        if amounts[source]:
            moved = self.rng.randint(1, amounts[source])
            (receipt,) = bank.keys(f"receipt-{self.tag}", 1)  # no later write repairs a member that misses this key
            writes = {source: amounts[source] - moved, target: amounts[target] + moved, receipt: moved}
            yield from self.commit(checks, writes, ledger)
        else:  # the bank may not be open yet
            yield from self.commit(dict.fromkeys(bank.accounts), dict.fromkeys(bank.accounts[:3], TOTAL // 3), ledger)

    def audit(self) -> Script[None]:
        ledger = self.in_ledger()
        checks, amounts = yield from self.read([*self.bank.accounts, self.rng.choice(self.bank.rates)], ledger)
        total = sum(amounts[key] for key in self.bank.accounts)
        if (yield from self.commit(checks, {}, ledger)) and not self.bank.plan.forks:
            assert total in (0, TOTAL), f"the audit {self.tag} found {total}, not {TOTAL}"

    def skew(self) -> Script[None]:
        checks, _ = yield from self.read(self.rng.sample(self.bank.rates, 2))
        yield from self.commit(checks, {self.rng.choice(self.bank.rates): 1})

    def reserve(self) -> Script[None]:
        seats = self.rng.sample(self.bank.keys(f"seat{int(4 * self.bank.cluster.now)}", 2), 2)
        yield from self.commit(dict.fromkeys(seats), {seats[0]: 1})

    def overwrite(self) -> Script[None]:
        yield from self.commit({}, dict.fromkeys(self.bank.rates, 1))

    def write(self) -> Script[None]:
        key, invoked = self.rng.choice(self.bank.rates), self.bank.cluster.now
        reply = yield from self.ask(Write(key, f"1 {self.tag}"))
        self.observe(invoked, {}, {key: Version.parse(reply.words[0])}, plain=True)

    def swap(self) -> Script[None]:
        key = self.rng.choice([*self.bank.accounts, *self.bank.rates])
        checks, amounts = yield from self.read([key])
        if (version := checks[key]) is not None:
            invoked = self.bank.cluster.now
            reply = yield from self.ask(Replace(key, version, f"{amounts[key]} {self.tag}"))
            if isinstance(reply, Ok):
                self.observe(invoked, {key: version}, {key: Version.parse(reply.words[0])})

    def watch(self) -> Script[None]:
        reply = yield WatchKey("account*", deadline=0.1)
        if isinstance(reply, Ok) and not reply.object.get("gap"):
            seen = [(key, _tag(value)) for key, _, value in reply.object["changes"] if value]
            for _, tag in seen:
                assert all((key, tag) in seen for key in self.bank.written.get(tag, ())), f"a watch saw a part of {tag}"

    def read(self, keys: Iterable[str], ledger: bool = False) -> Script[tuple[Checks, dict[str, int]]]:
        """Return the versions and the amounts of the keys."""
        checks: Checks = {}
        amounts = {}
        for key in keys:
            reply = yield from self.ask((LedgerRead if ledger else Read)(key))
            checks[key], amounts[key] = None, 0
            if isinstance(reply, Ok):
                version, floor = Version.parse(reply.words[1]), self.floors.get(stored_key(key, ledger), UNWRITTEN)
                assert version >= floor or self.bank.plan.forks, f"{self.tag} read {key} {version} after {floor}"
                checks[key], amounts[key] = version, _amount(reply.words[0])
        return checks, amounts

    def commit(self, checks: Checks, amounts: dict[str, int], ledger: bool = False) -> Script[bool]:
        """Send a transaction, and return True if it was applied. Raises `_Abandoned` if the teller gives up.

        A refusal is recorded as an atomic read of the checked keys, except for absent accounts.
        """
        writes = {key: f"{amount} {self.tag}" if amount else None for key, amount in amounts.items()}
        self.bank.written[self.tag] = {key for key in writes if writes[key] and key in self.bank.accounts}
        invoked = self.bank.cluster.now
        reply = yield from self.ask((LedgerCommit if ledger else Commit)(checks, writes))
        stale, versions = (
            {key: Version.parse(text) if text else None for key, text in reply.object.get(name, {}).items()}
            for name in ("stale", "versions")
        )
        if any(checks[key] for key in stale):  # a check for absence may hold again when a late copy arrives
            self.bank.refused.add(self.tag)
        self.floors |= _known(stale | versions, ledger)
        self.observe(invoked, _known(checks | stale, ledger), _known(versions, ledger))
        return isinstance(reply, Ok)

    def observe(
        self, invoked: float, reads: dict[str, Version], writes: dict[str, Version], plain: bool = False
    ) -> None:
        self.bank.history.append(Observation(self.tag, invoked, self.bank.cluster.now, reads, writes, plain))

    def ask(self, request: Read | Update) -> Script[Reply]:
        request = replace(request, after=self.after, deadline=DEADLINE / 2 + 2 * self.bank.plan.gossip_delay)
        if isinstance(request, Update):
            request = replace(request, id=self.tag, lowest=self.number, retry=False)
        while isinstance(reply := (yield request), Error) and reply.code in RETRIED:
            request = replace(request, deadline=min(2 * request.deadline, 10 * DEADLINE))
            if isinstance(request, Update):
                request = replace(request, retry=True)
        if isinstance(reply, Ok | No) or reply.code == errors.NO_SUCH_RECORD:
            self.after = merged(self.after, reply.object.get("after", {}))
            return reply
        assert reply.code in ABANDONED, f"{request} was answered {reply}"
        self.after = {stream: n for stream, n in self.after.items() if stream not in reply.object.get("lost", {})}
        self.session += 1
        raise _Abandoned


def _known(versions: Checks, ledger: bool = False) -> dict[str, Version]:
    """Return `versions` keyed by storage key, without the accounts that were found absent.

    An account can be deleted many times, so it is unknown which deletion the reader saw.
    """
    return {
        stored_key(key, True) if ledger else key: version or UNWRITTEN
        for key, version in versions.items()
        if version is not None or "account" not in key
    }


def _amount(value: str | None) -> int:
    return int(value.split()[0]) if value else 0


def _tag(value: str | None) -> str:
    return value.split()[1] if value else ""
