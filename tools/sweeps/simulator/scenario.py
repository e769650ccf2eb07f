"""One simulation: a cluster, clients with sessions, a phase with faults, a phase without, and the verdict.

Everything derives from the seed. In the first phase, nodes crash, restart and pause, connections are reset, messages
are delayed, dropped or duplicated, links stall, and the network is partitioned. In the second these faults stop: every
operation must be answered, new ones must not be refused, and all replicas must be equal, with no pending work. Between
the two, some seeds demand service while nodes stay down or links stay broken.

Broken links of schedulers and workers (`Plan.run_links`) stay broken in the second phase too.
"""

from __future__ import annotations

import gc
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any

from attrs import evolve

from dida.base.timestamps import covers, merged
from dida.protocols.wire.messages import Reply
from dida.storage.replication.replica import Replica
from tools.sweeps.simulator.bank import Bank
from tools.sweeps.simulator.checkpoints import CheckpointStarts
from tools.sweeps.simulator.clients import Clients
from tools.sweeps.simulator.durable import DurableRuns
from tools.sweeps.simulator.events import Storm
from tools.sweeps.simulator.execution import Execution
from tools.sweeps.simulator.faults import Faults
from tools.sweeps.simulator.lasting import LastingLinks
from tools.sweeps.simulator.network import Beside, Cluster, Network
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.outages import Outages
from tools.sweeps.simulator.plan import NEVER, OBSTACLES, Plan
from tools.sweeps.simulator.probes import PROBE
from tools.sweeps.simulator.refusals import StorageRefusals
from tools.sweeps.simulator.rewriters import REWRITE, Rewriters
from tools.sweeps.simulator.runs import SimulatedRuns
from tools.sweeps.simulator.servers import Admins
from tools.sweeps.simulator.slowness import SCHEDULER_ABSENCE_SECONDS
from tools.sweeps.simulator.start_orders import StartOrders
from tools.sweeps.simulator.transfers import Transfers
from tools.sweeps.simulator.verdict import Verdict, check_note, goes_on, invariants, quiet

START_WITHIN = 10.0
"""The virtual seconds within which the cluster must start, and again within which it must become idle."""
ANSWER_WITHIN = 30.0
"""The virtual seconds within which clients must be answered once the faults have stopped."""
QUIET_WITHIN = 20.0
"""The virtual seconds within which the storage must become idle at the end."""
END_WITHIN = 90.0
"""The virtual seconds within which all runs must finish, once the faults have stopped and the clients are answered.

Plans that have both slow nodes and waiting tasks get more time.
"""
RARE_SHARE = 0.25
"""The share of the seeds that draw the rare options."""
STRANDED_SHARE = 0.15
"""The share of the seeds whose faults are replaced by one long pause (`Plan.with_stranding`).

Only seeds whose storage may discard updates (`Plan.forks`) are counted.
"""
STARVED_SHARE = 0.3
"""The share of the seeds with durable runs whose nodes are also slow."""
REDOING_SHARE = 0.3
WAITING_SHARE = 0.25
"""The share of the seeds with durable runs in which tasks wait for tasks."""
LONG_ROWS_SHARE = 0.25
"""The share of the plans with a ledger whose rows take several records each."""
PACKING_SHARE = 0.85
"""Among the seeds with durable runs, the share that compress finished runs into packs."""
STARTING_SHARE = 0.5
"""The share of the seeds that also simulate a random order of node starts and restarts (`StartOrders`)."""
LASTING_SHARE = 0.2
"""The share of the seeds in which links between storage nodes stay broken."""
RUN_LINKS_SHARE = 0.2
"""The share of the seeds in which some links of schedulers and workers stay broken.

Only seeds that have runs and no slow nodes are counted.
"""


def plan_of(seed: int, given: Mapping[str, str] | None = None) -> Plan:
    """Return the plan of the seed, with the given parts overridden."""
    rng, given = Random(f"{seed} plan"), given or {}
    plan = Plan.draw(rng)
    if "durable" not in given and Random(f"{seed} starts").random() < STARTING_SHARE:
        plan = evolve(plan, starts=14)
    rare = Random(f"{seed} rare")
    is_rare = rare.random() < RARE_SHARE
    if plan.but(given).rare if "rare" in given else is_rare:
        plan = plan.with_rare_options(rare)
    if given.keys() <= {"starved"}:
        plan = plan.with_checkpoints_and_rewrites(Random(f"{seed} rewriters"))

    strands = not given and plan.forks and Random(f"{seed} strand").random() < STRANDED_SHARE
    if strands or plan.but(given).strand:
        return plan.with_stranding().but(given)

    dice = Random(f"{seed} links")
    is_lasting = dice.random() < LASTING_SHARE and not given
    if is_lasting or plan.but(given).links:
        if plan.but(given).durable:  # a ledger cannot have two sides
            plan = evolve(plan.with_ledger(), membership="majority", lazy=False, full=NEVER)
        return plan.with_lasting_links(dice).but(given)

    if plan.could_be_cluster:
        dice = Random(f"{seed} resize")
        plan = evolve(plan, resize=dice.choice([0.2, 0.6, NEVER, NEVER]), servers=dice.random() < 0.7)
        plan = evolve(plan, outage=dice.choice([0.7, 1.5, NEVER]))

    free = plan.allows_runs and plan.session_ttl > 100 and not plan.runs and "runs" not in given
    durable = plan.but(given).durable if "durable" in given else free and rng.random() < 0.75
    if durable:
        plan = plan.with_ledger()
        if "durable" not in given and Random(f"{seed} tasks").random() < 0.5:
            plan = evolve(plan, durable=8, tasks=50, reserved=Random(f"{seed} reserved").random() < 0.5)
        dice = Random(f"{seed} periodic")
        if "durable" not in given and dice.random() < 0.4:
            plan = evolve(plan, periodic=dice.choice(OBSTACLES))
        if "durable" not in given and Random(f"{seed} waiters").random() < WAITING_SHARE:
            plan = evolve(plan, waiters=12)
        if "durable" not in given and Random(f"{seed} redos").random() < REDOING_SHARE:
            plan = evolve(plan, redos=4)
        dice = Random(f"{seed} packs")
        if "durable" not in given and dice.random() < PACKING_SHARE:
            plan = plan.with_packs(dice)
        dice = Random(f"{seed} long rows")
        if "durable" not in given and dice.random() < LONG_ROWS_SHARE:
            plan = evolve(plan, record_size=dice.choice([60, 150, 400]))
        is_starved = "durable" not in given and Random(f"{seed} starved").random() < STARVED_SHARE
        if plan.but(given).starved if "starved" in given else is_starved:
            plan = evolve(plan, starved=True, late=0.0)  # both together would exceed the storage's ping timeout

    dice = Random(f"{seed} run links")
    is_drawn = dice.random() < RUN_LINKS_SHARE and not given and not plan.starved
    if (is_drawn and (plan.runs or plan.durable)) or plan.but(given).run_links:
        plan = evolve(plan.with_run_links(dice), starved=False)  # a lost worker's steps are repeated
    return plan.but(given)


class Simulation:
    """The simulation of one seed, with its clusters, workloads, faults and checks."""

    durable_runs = DurableRuns
    """The workload class for plans with durable runs."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None = None, plan: Plan | None = None) -> None:
        self.plan = plan or plan_of(seed)
        size, groups = self.plan.replicas, self.plan.groups
        config, network = self.plan.config(), self.plan.network()
        self.cluster = Cluster(Random(f"{seed} network"), size, config, network, groups=groups)
        beside = [Beside(self.cluster, Random(f"{seed} shard {n}"), size, n, groups) for n in range(1, groups)]
        self.clusters = [self.cluster, *beside]
        self.wrong: list[str] = []
        dice, fast = Random(f"{seed} clients"), Random(f"{seed} fast path")
        self.clients = Clients(self.cluster, self.plan, dice, fast, self.wrong)
        self.bank = Bank(self.cluster, self.plan, Random(f"{seed} bank"))
        rewritten = self.bank.keys("again", self.plan.rewrites)
        self.rewriters = Rewriters(self.cluster, rewritten, Random(f"{seed} rewrites"))
        self.checkpoints = CheckpointStarts(Random(f"{seed} checkpoints"), self.plan.checkpoints, self.wrong)
        self.transfers = Transfers(self.wrong)
        self.faults = [Faults(self.cluster, self.plan, Random(f"{seed} faults"))]
        self.faults += [Faults(each, self.plan, Random(f"{seed} faults {each.group}")) for each in beside]
        self.admins = Admins(self.faults[0], Random(f"{seed} servers"))
        self.outages = Outages(self.faults[0], Random(f"{seed} outages"))
        self.links = LastingLinks(self.faults[0], self.outages, Random(f"{seed} lasting links"))
        self.runs = (self.durable_runs if self.plan.durable and self.plan.allows_runs else SimulatedRuns)(
            self.clusters,
            self.plan,
            Random(f"{seed} runs"),
            self.wrong,
            lambda *step: Execution(*step).resume(),
            self.bank,
            Random(f"{seed} slowness"),
            Random(f"{seed} ended work"),
        )
        self._run_links_rng = Random(f"{seed} broken run links")
        self.start_orders = StartOrders(seed, self.plan.starts, trace)
        self._refusals = [StorageRefusals(cluster) for cluster in self.clusters]
        for cluster, refusals in zip(self.clusters, self._refusals, strict=True):
            cluster.disks = self.plan.disks
            cluster.transfers = self.transfers
            if self.plan.checkpoints:
                cluster.recover = self.checkpoints.recover
            cluster.on_request = refusals.on_request
            cluster.on_reply = partial(self._replied, refusals)
            cluster.trace = trace
            cluster.check = partial(self._look, cluster)
            cluster.on_removed = self._removed
            cluster.on_beat = self._check_heartbeat
            cluster.on_left = partial(self._left, cluster)

    def _look(self, cluster: Cluster, node: Node) -> None:
        """Check a node after a tick or a message. The costly invariants are checked only about every other time."""
        if self.cluster.events % 2:
            invariants(cluster, node, cluster.links.ever_refused)
            self.bank.check(node)
        if self.plan.disks and (self.plan.majority or (self.plan.steady and not self.plan.partitions)):
            goes_on(cluster, node)
        if self.plan.has_outages or self.plan.links:
            self.outages.watch(node)
        self.links.watch(node)

    def _check_heartbeat(self, node: Node, view: str) -> None:
        """Check that a node confirms a heartbeat only in a view that is synced to its disk."""
        if self.plan.disks:
            assert node.has_entered(view), (
                f"{node.name} answers a heartbeat in view {view}, which its disk may not have"
            )

    def _replied(self, refusals: StorageRefusals, token: Any, reply: Reply, node: Node) -> None:
        refusals.on_reply(token, reply)
        if token[0] == "servers":
            self.admins.on_reply(token, reply, node)
            return
        if token[0] == PROBE:
            self.links.probes.on_reply(token, reply, node)
            return
        if token[0] == REWRITE:
            self.rewriters.on_reply(token, reply)
            return
        asker = self.runs if token[0] == "run" else self.bank if token[0] == "bank" else self.clients
        asker.on_reply(token, reply, node)

    def _removed(self, node: Node) -> None:
        if self.plan.steady:
            self.wrong.append(f"{node.name} was removed while it was alive")

    def _left(self, cluster: Cluster, node: Node, kept: bool) -> None:
        member = node.replica is not None and node.replica.context.view is not None
        if self.plan.steady and self.plan.halt >= NEVER and member and not kept and not _has_heir(cluster, node):
            self.wrong.append(f"{node.name} shut down, and no node has taken over its state")
        if node.replica is not None:
            check_note(cluster, node.replica)
        if cluster is self.cluster:
            self.clients.witness.left(node, kept)
        if node.name in self.outages.stopping:
            self.outages.left(node)
        else:
            self.faults[cluster.group].left(node)

    def run(self) -> list[str]:
        """Run the simulation, and return a message for each violated guarantee."""
        gc.disable()  # a simulation ends soon, and nearly all its objects live as long
        try:
            self._run()
            if self.plan.starts:
                self.wrong += self.start_orders.run()
        except AssertionError as problem:
            self.wrong.append(f"invariant: {problem or _innermost_frames(problem)}")
        except Storm as problem:
            self.wrong.append(str(problem))
        except Exception as problem:  # noqa: BLE001 - whatever the nodes raise is a finding
            self.wrong.append(f"a bug: {problem!r} {_innermost_frames(problem)}")
        finally:
            gc.enable()
        return self.wrong

    def _run(self) -> None:
        cluster, clients = self.cluster, self.clients
        for each in self.clusters:
            for node in each.nodes.values():
                each.start(node)
        if not cluster.run(START_WITHIN, self._all_serve):
            self.wrong.append("the cluster did not start")
            return

        clients.prepare()
        self.runs.prepare()
        if self.plan.links:
            self.links.probes.prepare(next(iter(cluster.nodes.values())))
        if not cluster.run(
            cluster.now + START_WITHIN, lambda: clients.prepared and self.runs.prepared and self._quiet()
        ):
            self.wrong.append("the cluster did not come to rest at the start")
            return

        clients.begin()
        self.bank.begin()
        self.rewriters.begin()
        self.runs.begin()
        if self.plan.run_links:
            self.runs.break_links(self._run_links_rng)
            self.faults[0].happened["seeds with broken links of runs"] = 1
        for faults in self.faults:
            faults.begin()
        if self.plan.cluster:
            self.admins.begin()
        if self.plan.has_outages:
            self.outages.begin()
        if self.plan.links:
            self.links.begin()
        cluster.run(cluster.now + self.plan.faults)

        self.bank.stopping = True
        self.rewriters.stop()
        clients.stop()
        for faults in self.faults:
            faults.calm_down()
        for each in self.clusters:
            each.network = Network(mean_delay=0.001, wire=self.plan.wire)
        if self.plan.has_outages:
            self.wrong += self.outages.check_progress()
        for faults in self.faults:
            faults.end()
        self.runs.settle()
        if self.plan.links:
            self.wrong += self.links.check_progress()
        if not cluster.run(
            cluster.now + ANSWER_WITHIN, lambda: clients.answered and not self.bank.working and self._all_serve()
        ):
            self.wrong += [f"not answered: {event}" for event in clients.unanswered]
        if not self._all_serve():
            nodes = [node for each in self.clusters for node in each.nodes.values()]
            views = {n.name: n.replica.context.view_name if n.replica else None for n in nodes}
            self.wrong.append(f"no common view: {views}")
            return

        self.runs.slowness.clear_storage_lags()
        clients.settle()
        cluster.run(cluster.now + ANSWER_WITHIN, lambda: clients.answered)
        self.wrong += [f"not answered at last: {event}" for event in clients.unanswered]
        # A try that spans an absence of all schedulers earns a turn of twice that length, which the staller uses up.
        longest_turn = 2 * SCHEDULER_ABSENCE_SECONDS if self.plan.starved and self.plan.waiters else 0.0
        if not cluster.run(cluster.now + END_WITHIN + longest_turn, lambda: self.runs.answered):
            self.wrong += [f"has not ended: {run}" for run in self.runs.unfinished()]
        self.runs.end()
        clients.stop()
        cluster.run(cluster.now + QUIET_WITHIN, self._quiet)

        for refusals in self._refusals:
            refusals.check_all()
        self.wrong += Verdict(cluster, self.plan, clients).judge()
        for each in self.clusters[1:]:
            self.wrong += Verdict(each, self.plan, clients).judge_replicas()
        self.wrong += self.runs.judge()
        store = next(node.replica for node in cluster.nodes.values() if node.replica).state.store
        self.wrong += self.bank.judge(store)
        self.wrong += self.links.judge(store)

    def _all_serve(self) -> bool:
        if self.plan.resizes and self.admins.is_changing:
            return False
        return all(_serve([node.replica for node in each.nodes.values()]) for each in self.clusters)

    def _quiet(self) -> bool:
        """Return True if each group's nodes serve in one view, and have no pending work."""
        nodes = [node for each in self.clusters for node in each.nodes.values()]
        return self._all_serve() and not any(quiet(node.replica) for node in nodes if node.replica)


def _serve(replicas: Sequence[Replica | None]) -> bool:
    """Return True if all the replicas serve in the same view, and none is leaving."""
    views = {replica.context.view_name if replica is not None else "" for replica in replicas}
    return len(views) == 1 and all(r and r.context.serving and not r.context.leaves for r in replicas)


def _has_heir(cluster: Cluster, node: Node) -> bool:
    """Return True if another running member has every update that this node has.

    Two nodes that shut down together normally exit together. But a third node may first ask one of them to let it join.
    The node that was asked then stays until it has transferred its state. If the third is too late, all members are
    shutting down, and their disks keep the state.
    """
    assert node.replica is not None
    context = node.replica.context
    if context.disk is not None and context.others() and all(m.incarnation in context.stops for m in context.others()):
        return True
    have = node.replica.state.log.have
    others = [other.replica for other in cluster.nodes.values() if other is not node and other.replica]
    states = [other.state for other in others if other.context.view]
    return any(covers(merged(state.stream_ends.final_counts, state.log.have), have) for state in states)


def _innermost_frames(problem: BaseException) -> str:
    """Return the three innermost frames of an exception's traceback, as one line."""
    frames = traceback.extract_tb(problem.__traceback__)[-3:]
    return " < ".join(f"{f.filename.rpartition('/')[2]}:{f.lineno} {f.name}" for f in reversed(frames))
