"""The plan of a simulation: the cluster, the network, which faults there are and how often.

The seed draws it; options override any part.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any, get_type_hints

import attrs
from attrs import evolve, field, fields_dict, frozen

from dida.errors import UserError
from dida.protocols.replication import failpoints
from dida.protocols.replication.failpoints import ACTIONS, FAILPOINTS
from dida.protocols.wire.servers import MAX_SERVERS
from dida.storage.replication.base.config import Config
from tools.sweeps.simulator.links import ONE_WAY, TWO_WAY
from tools.sweeps.simulator.network import Network

FULL = 8_000
"""A memory limit in bytes that a few dozen updates reach."""
NEVER = 100.0
"""The mean interval in seconds that turns a fault off."""
PROMPT_RESTART_SECONDS = 1.5
"""The default limit in seconds on a node's restart delay after all nodes went down.

It is shorter than the time for which a starting node waits for its peers (`Config.start_deadline`).
"""
OBSTACLES = ("full", "paused", "reserved")
"""The ways in which a plan with a periodic task can block the default queue."""
RELEASES = ("same", "upgrade", "rollback")


@frozen
class Armed:
    """A failpoint that performs `action` the `at`-th time it is reached in the fault phase.

    The action may be skipped or changed. For example, a node that the group needs is not killed or paused.
    """

    name: str
    at: int
    action: str

    def __str__(self) -> str:
        return f"{self.name}={self.action}@{self.at}"

    @classmethod
    def parse(cls, text: str) -> Armed:
        """Parse an armed failpoint, as in `prepare.send=kill@3`."""
        name, action, at = failpoints.parse(text)
        return cls(name, at, action)


def _option(about: str, least: float = 1, most: float = 1_000_000) -> Any:
    """Declare a `Plan` field with the help text of its command-line option and, for a number, its range."""
    return field(metadata={"about": about, "range": (least, most)})


def _fault(when: str) -> Any:
    return _option(f"mean time {when}, in seconds (100: none)", 0.01, 1e6)


@frozen(kw_only=True)
class Plan:
    """All settings of one simulation, apart from its random choices.

    Times are in seconds, and shares range from 0 to 1. A fault's field is the mean time between its occurrences.
    """

    replicas: int = _option("number of storage nodes", 1, 99)
    membership: str = _option("membership mode: available or majority")
    partitions: bool = _option("whether the network is cut and links stop for long: yes or no")
    gossip_delay: float = _option("gossip delay in seconds", 0, 10)
    write_concern: int = _option("replicas that hold a plain write before it is answered, or 0 for the default", 0, 9)
    max_versions: int = _option("versions kept per record")
    max_waiting: int = _option("limit of waiting requests per node")
    session_ttl: float = _option("time that update ids are remembered, in seconds", 0.1, 1e6)
    ping_interval: float = _option("heartbeat interval in seconds", 0.02, 0.25)
    clients: int = _option("number of sessions, each with one operation at a time", 1, 100)
    keys: int = _option("number of keys of each kind: updateifs only, and mixed", 1, 100)
    faults: float = _option("length of the phase with faults, in seconds", 0, 3600)
    mean_delay: float = _option("mean delay of a message, in seconds", 1e-6, 1)
    late: float = _option("share of messages delayed by up to 0.3 s more", 0, 1)
    reset: float = _option("share of messages whose connection is reset", 0, 1)
    stale: float = _option("share of messages on a reset connection that are still read, later", 0, 1)
    wire: bool = _option("whether messages travel as lines, not as objects: yes or no")
    stray: float = _option(
        "share of requests that arrive after their clients have given up, and of replies that get lost", 0, 1
    )
    plain: float = _option("share of reads and writes sent without a session; above 0, all try the fast path", 0, 1)
    crash: float = _fault("between crashes")
    pause: float = _fault("between pauses")
    clog: float = _fault("between clogs of links")
    """The mean seconds between clogs, in which some nodes' links stall one by one and recover in another order."""
    cut: float = _fault("between partitions")
    odd: float = _option("share of steps at which a message is dropped or duplicated", 0, 1)
    armed: tuple[Armed, ...] = _option("failpoints, such as prepare.send=kill@3,load.receive=pause@1, or none")
    all_to_all: int = _option("members of a view beyond which all exchange heartbeats with the lowest only", 1, 100)
    stop: float = _fault("between graceful shutdowns")
    """The mean seconds between graceful shutdowns.

    Each time, one node stops, or several stop at once, or all go through a rolling restart.
    """
    max_memory: int = _option(
        "memory limit of a replica in bytes, beyond which writes are refused (0: no limit)", 0, 1e12
    )
    runs: int = _option("number of chains of operators, whose workers and scheduler die and pause", 0, 1000)
    turn: float = _fault("between partitions whose members change sides during view changes")
    groups: int = _option("number of groups of storage nodes; the second one holds records of chains only", 1, 2)
    disks: bool = _option("whether the storage nodes have disks: yes or no")
    sync: float = _option("mean time of a disk for a sync, in seconds", 1e-6, 1)
    lazy: bool = _option("whether updates are synced after their replies, as with --sync MS: yes or no")
    """True if updates are synced after their replies, so that a power loss can lose them."""
    power: float = _fault("between deaths of all storage nodes at once, half of them by a loss of power")
    spare: float = _option("share of these that one node survives, cut off from the others", 0, 1)
    halt: float = _fault("between graceful shutdowns of all storage nodes with disks")
    """The mean seconds between graceful shutdowns of all nodes, together or in sequence. All then restart."""
    strand: bool = _option("whether a paused node is removed, and resumes once all others have shut down: yes or no")
    away: float = _option("longest time until a node is started after all have ended, in seconds", 0, 3600)
    """The longest delay in seconds before a node restarts after all nodes went down.

    A value below `PROMPT_RESTART_SECONDS` acts like that constant. With a higher value, about half of the nodes wait at
    least `away / 2`.
    """
    full: float = _fault("until the disk of a node is full for a while")
    slow: float = _fault("until the disk of a node becomes slow, or quick again")
    deletes: bool = _option("some records are created, replaced and deleted, again and again: yes or no")
    rewrites: int = _option("number of records that are deleted, and written again by plain writes", 0, 1000)
    checkpoints: int = _option("most checkpoints from which a node with a disk starts (0: it replays its log)", 0, 100)
    tellers: int = _option("number of clients that run multi-key transactions", 0, 100)
    """The number of clients that run multi-key transactions.

    When they start, the storage group switches to a single coordinator.
    """
    durable: int = _option("number of durable runs, with a leader and a standby, in place of --runs", 0, 1000)
    """The number of durable runs. Their leading and standby schedulers die, pause and are cut off."""
    tasks: int = _option("number of tasks with labels, pools, results and revocations, with --durable", 0, 1000)
    resize: float = _fault("between requests to add or remove a server, in one group with majority and disks")
    servers: bool = _option("whether the nodes of one group with majority and disks form a cluster: yes or no")
    outage: float = _fault("between outages of any node, even a needed one, with majority and disks")
    """The mean seconds between outages of any node.

    Some outages outlast the other faults, and the remaining nodes must then serve if they can.
    """
    reserved: bool = _option("whether one worker is reserved for a queue of tasks: yes or no")
    periodic: str = _option("how the default queue is stuck beside a periodic task: full, paused, reserved or none")
    waiters: int = _option("number of tasks that wait for tasks, beside two that are stuck, with --durable", 0, 1000)
    redos: int = _option("number of workflows in which clients redo a call, with --durable", 0, 1000)
    starved: bool = _option("whether workers, schedulers and storage nodes are also slow, with --durable: yes or no")
    packs: int = _option(
        "items to a pack, with clients that read and delete ended work, with --durable (0: off)", 0, 100
    )
    packed_runs: int = _option("limit of the packed runs, beyond which packs are dropped (0: the usual one)", 0, 1000)
    record_size: int = _option(
        "characters in a record of the ledger, whose batches also close at every input (0: the usual)", 0, 100_000
    )
    releases: str = _option("whether a scheduler has the previous release for a while: same, upgrade or rollback")
    starts: int = _option("number of starts, stops and writes of a further group of daemons (0: none)", 0, 100)
    links: int = _option("number of links between storage nodes that stay broken after the other faults", 0, 100)
    link_fault: str = _option("how they are broken: drop or refuse, or in one direction lose>, drop> or refuse>")
    flapping: bool = _option("whether they come and go before that: yes or no")
    run_links: int = _option("number of links of schedulers and workers that break in that way for good", 0, 100)
    rare: bool = _option("whether the seed also draws options such as --halt, --away, --spare and --lazy: yes or no")

    @property
    def could_be_cluster(self) -> bool:
        return self.majority and self.disks and self.groups == 1 and self.replicas <= MAX_SERVERS

    @property
    def cluster(self) -> bool:
        """True if the nodes form a managed cluster, with a list of servers."""
        return (self.servers or self.resize < NEVER) and self.could_be_cluster

    @property
    def resizes(self) -> bool:
        """True if servers are added and removed."""
        return self.resize < NEVER and self.could_be_cluster

    @property
    def has_outages(self) -> bool:
        return self.outage < NEVER and self.majority and self.disks

    @property
    def allows_runs(self) -> bool:
        """True if the plan can include runs: the storage cannot fork, or run out of memory or disk space."""
        return not (self.forks or self.max_memory or self.full < NEVER)

    @property
    def majority(self) -> bool:
        return self.membership == "majority"

    @property
    def steady(self) -> bool:
        """True if no fault makes a running node unresponsive for long.

        In such a plan, no running node may be removed from the view.
        """
        if self.resizes or self.has_outages or self.links:
            return False
        pauses = self.strand or self.pause < NEVER or any(armed.action == "pause" for armed in self.armed)
        return not pauses and not self.spare and min(self.clog, self.cut, self.turn, self.full, self.slow) >= NEVER

    @property
    def only_blackouts(self) -> bool:
        """True if the nodes have disks, and only ever crash or shut down all together.

        It is False with lazy syncing, or if nodes may return late after they all crashed.

        If it is True, no acknowledged update may be lost. Each node either joins the next view, or has handed over the
        updates that the others lack.
        """
        means = (self.crash, self.pause, self.clog, self.cut, self.stop, self.turn, self.full, self.slow)
        late = self.power < NEVER and self.away > PROMPT_RESTART_SECONDS
        others = self.lazy or self.armed or self.spare or self.strand or late or self.resizes or self.has_outages
        return self.disks and not (others or self.links) and min(means) >= NEVER

    @property
    def forks(self) -> bool:
        """True if the storage may discard acknowledged updates, provided that it reports the loss.

        That can happen after a split brain, or if updates are synced to disk after their replies.
        """
        late = (
            self.away > PROMPT_RESTART_SECONDS or self.halt < NEVER
        )  # those that have shut down wait for the last one to end
        forced = self.disks and self.power < NEVER and late  # they begin without those that are missing
        return ((self.partitions or self.links > 0 or forced or self.strand) and not self.majority) or self.lazy

    @classmethod
    def draw(cls, rng: Random) -> Plan:
        replicas = rng.randint(3, 7)
        membership = "majority" if rng.random() < 0.4 else "available"
        partitions = rng.random() < (0.6 if membership == "majority" else 0.15)
        plan = cls(
            replicas=replicas,
            membership=membership,
            partitions=partitions,
            gossip_delay=rng.choice([0.0, 0.0, 0.05, 0.3]),
            write_concern=rng.choice([0, 0, 1, 2, 3]),
            max_versions=rng.choice([100_000, 100_000, 100_000, 2, 4]),
            max_waiting=rng.choice([10_000, 10_000, 10_000, 10_000, 1]),
            session_ttl=rng.choice([3600.0, 3600.0, 3600.0, 1.0]),
            ping_interval=rng.choice([0.1, 0.2]),
            clients=rng.randint(2, 6),
            keys=rng.randint(1, 3),
            faults=5.0,
            mean_delay=rng.choice([0.001, 0.003, 0.01]),
            late=rng.choice([0.0, 0.0, 0.002, 0.01]),
            reset=rng.choice([0.0, 0.001, 0.005]),
            stale=rng.choice([0.0, 0.3]),
            wire=rng.random() < 0.2,
            stray=rng.choice([0.0, 0.02, 0.1]),
            plain=0.3,
            crash=rng.choice([1.0, 2.0, NEVER]),
            pause=rng.choice([1.5, 3.0, NEVER]),
            clog=rng.choice([2.0, NEVER]),
            cut=rng.choice([1.0, 2.5]) if partitions else NEVER,
            odd=rng.choice([0.0, 0.002, 0.01]),
            armed=tuple(_arm(rng) for _ in range(rng.choice([0, 2, 4]))),
            all_to_all=rng.choice([16, 16, 2]),
            stop=rng.choice([1.0, 2.5, NEVER]),
            max_memory=0,
            runs=0,
            turn=rng.choice([1.0, 2.5, NEVER]) if partitions else NEVER,
            groups=1,
            disks=False,
            sync=0.002,
            lazy=False,
            power=NEVER,
            spare=0.0,
            halt=NEVER,
            strand=False,
            away=PROMPT_RESTART_SECONDS,
            full=NEVER,
            slow=NEVER,
            deletes=False,
            rewrites=0,
            checkpoints=0,
            tellers=0,
            durable=0,
            tasks=0,
            resize=NEVER,
            servers=False,
            outage=NEVER,
            reserved=False,
            periodic="none",
            waiters=0,
            redos=0,
            starved=False,
            packs=0,
            packed_runs=0,
            record_size=0,
            releases="same",
            starts=0,
            links=0,
            link_fault="drop",
            flapping=False,
            run_links=0,
            rare=False,
        )
        if plan.all_to_all == 2 and rng.random() < 0.05:
            plan = evolve(plan, replicas=20)
        if not plan.forks and rng.random() < 0.1:
            plan = evolve(plan, max_memory=FULL)
        # No runs if a fork may discard updates or sessions may expire: their checks could not explain the result.
        if plan.forks or plan.session_ttl < 100 or not rng.choice([0, 5]):
            return plan._with_disks(rng)
        return evolve(plan, runs=5, groups=2 if plan.replicas <= 5 and rng.random() < 0.4 else 1)._with_disks(rng)

    def with_checkpoints_and_rewrites(self, rng: Random) -> Plan:
        """Return a copy in which nodes start from checkpoints, and clients may delete and rewrite records.

        Every plan whose sessions expire gets such clients, because its tombstones expire after the same time.
        """
        has_rewrites = self.session_ttl < NEVER or rng.random() < 0.1
        return evolve(self, checkpoints=4, rewrites=30 if has_rewrites else 0)

    def with_stranding(self) -> Plan:
        """Return a copy in which one node stays paused until all other nodes have shut down.

        Most other faults are turned off. After a crash, the checks could not require a loss to be reported.
        """
        plan = evolve(self, crash=NEVER, pause=NEVER, stop=NEVER, halt=NEVER, armed=(), odd=0.0)
        plan = evolve(plan, partitions=False, clog=NEVER, cut=NEVER, turn=NEVER, late=0.0, reset=0.0)
        plan = evolve(plan, disks=True, lazy=False, power=NEVER, full=NEVER, slow=NEVER, max_memory=0)
        return evolve(plan, strand=True, replicas=3, groups=1, runs=0, faults=15.0, max_versions=100_000)

    def with_lasting_links(self, rng: Random) -> Plan:
        """Return a copy in which links between storage nodes stay broken.

        It has no memory limit, and a high limit on waiting requests.
        """
        plan = evolve(self, partitions=True, cut=NEVER, turn=NEVER, clog=NEVER, replicas=min(max(self.replicas, 3), 7))
        plan = evolve(plan, max_memory=0, max_waiting=10_000, write_concern=1, session_ttl=3600.0, groups=1, runs=0)
        return evolve(
            plan,
            links=rng.randint(1, max(1, plan.replicas - 3)),
            link_fault=rng.choice(TWO_WAY * 2 + ONE_WAY),
            flapping=rng.random() < 0.3,
            servers=plan.could_be_cluster and rng.random() < 0.5,
        )

    def _with_disks(self, rng: Random) -> Plan:
        plan = self
        if rng.random() >= 0.5:
            plan = evolve(self, disks=True, sync=rng.choice([0.0005, 0.005, 0.05]), power=rng.choice([2.0, NEVER]))
        plan = evolve(plan, deletes=rng.random() < 0.3)
        if plan.disks and not plan.runs and rng.random() < 0.2:
            plan = evolve(plan, full=1.5)
        plan = evolve(plan, tellers=rng.choice([0, 0, 3, 6]))
        return evolve(plan, slow=1.5) if plan.disks and not plan.runs and rng.random() < 0.2 else plan

    def with_rare_options(self, rng: Random) -> Plan:
        """Return a copy with random values that `draw` does not choose, such as two replicas or lazy syncing."""
        plan = evolve(self, rare=True, plain=rng.choice([0.0, 0.3, 1.0]))
        if rng.random() < 0.2:
            plan = evolve(plan, replicas=2, write_concern=min(2, plan.write_concern))
        if plan.runs and plan.replicas <= 5 and rng.random() < 0.5:
            plan = evolve(plan, groups=2, crash=0.5)
        if not plan.runs and rng.random() < 0.3:
            plan = evolve(plan, session_ttl=rng.choice([0.1, 0.3]))
        if not plan.disks:
            return plan
        return evolve(
            plan,
            halt=rng.choice([2.0, NEVER]),
            away=rng.choice([PROMPT_RESTART_SECONDS, 5.0]),
            spare=rng.choice([0.0, 0.5]),
            lazy=rng.random() < 0.25,
        )

    def with_ledger(self) -> Plan:
        """Return a copy with durable runs.

        The fault phase is longer, so that a standby scheduler has time to take over. To make up for that, faults are
        rarer and there are fewer clients.
        """
        means = {
            name: min(NEVER, 2 * getattr(self, name))
            for name in ("crash", "pause", "clog", "cut", "stop", "turn", "power")
        }
        return evolve(
            self,
            durable=16,
            faults=12.0,
            replicas=3,
            clients=1,
            keys=1,
            tellers=int(self.tellers > 3),
            stray=self.stray / 5,
            session_ttl=3600.0,
            **means,
        )

    def with_run_links(self, rng: Random) -> Plan:
        """Return the plan with links of schedulers and workers that never heal."""
        fault = rng.choice(TWO_WAY + ONE_WAY)
        return evolve(self, run_links=rng.randint(1, 4), link_fault=fault, flapping=rng.random() < 0.3)

    def with_packs(self, rng: Random) -> Plan:
        """Return a copy in which the ledger compresses most finished runs, because its thresholds are tiny."""
        return evolve(
            self,
            packs=rng.choice([2, 3, 3, 5]),
            packed_runs=rng.choice([0, 0, 6]),
            releases=rng.choices(RELEASES, (4, 2, 1))[0],
        )

    def config(self) -> Config:
        return Config(
            gossip_delay=self.gossip_delay,
            write_concern=self.write_concern,
            majority=self.majority,
            max_versions=self.max_versions,
            max_waiting=self.max_waiting,
            session_ttl=self.session_ttl,
            ping_interval=self.ping_interval,
            ping_timeout=0.5,
            all_to_all=self.all_to_all,
            max_memory=self.max_memory or None,
            replication_factor=self.replicas if self.groups > 1 else None,
            start_deadline=3.0,
        )

    def network(self) -> Network:
        return Network(
            mean_delay=self.mean_delay,
            late=self.late,
            reset=self.reset,
            stale=self.stale,
            sync=self.sync,
            lazy=self.lazy,
            wire=self.wire,
        )

    def options(self) -> str:
        """Return the command-line options that reproduce this plan."""
        return " ".join(
            f"--{name.replace('_', '-')} {_say(value)}" for name, value in attrs.asdict(self, recurse=False).items()
        )

    def but(self, given: Mapping[str, str]) -> Plan:
        """Return a copy with fields overridden by the given option strings. Raises UserError if one is invalid."""
        return evolve(self, **{name: _parse(name, _TYPES[name], text) for name, text in given.items()})


FIELDS = fields_dict(Plan)
_TYPES = get_type_hints(Plan)


def _arm(rng: Random) -> Armed:
    return Armed(rng.choice(FAILPOINTS), 1 + int(rng.expovariate(1 / 4)), rng.choice(ACTIONS))


def _say(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, tuple):
        return ",".join(map(str, value)) or "none"
    return f"{value:g}" if isinstance(value, float) else str(value)


def _parse(name: str, kind: Any, text: str) -> Any:
    option = f"--{name.replace('_', '-')} {text}"
    if name == "membership":
        if text not in ("available", "majority"):
            raise UserError(f"invalid {option}: expected available or majority")
        return text
    if name == "periodic":
        if text not in (*OBSTACLES, "none"):
            raise UserError(f"invalid {option}: expected {', '.join(OBSTACLES)} or none")
        return text
    if name == "link_fault":
        if text not in (*TWO_WAY, *ONE_WAY):
            raise UserError(f"invalid {option}: expected one of {', '.join((*TWO_WAY, *ONE_WAY))}")
        return text
    if name == "releases":
        if text not in RELEASES:
            raise UserError(f"invalid {option}: expected same, upgrade or rollback")
        return text
    if name == "armed":
        return tuple(map(Armed.parse, text.split(","))) if text != "none" else ()
    if kind is bool:
        if text not in ("yes", "no"):
            raise UserError(f"invalid {option}: expected yes or no")
        return text == "yes"
    low, high = FIELDS[name].metadata["range"]
    try:
        value = kind(text)
    except ValueError:
        raise UserError(f"invalid {option}: expected a number") from None
    if not low <= value <= high:
        raise UserError(f"invalid {option}: expected a number from {low:g} to {high:g}")
    return value
