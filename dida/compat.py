"""Aliases that keep programs written for earlier releases working. DIDA's own code never imports an old path.

To move a module, add one line to `MOVED`. A name that leaves a module which still exists is aliased in that module.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, TypeVar

MOVED = {
    "batches": "replication.batches",
    "chain": "chains.records records console.application Touch=Access",
    "chain_messages": "chains.messages wire.runs wire.messages Runs=ListRuns Workers=ListWorkers",
    "checking": "puppetmaster.refusals puppetmaster.checking",
    "commit": "replication.coordinator",
    "completion": "console.completion puppetmaster.files",
    "console.commands": "puppetmaster.commands puppetmaster.commands.nodes puppetmaster.commands.runs"
    " puppetmaster.commands.loading puppetmaster.commands.queries puppetmaster.commands.records"
    " puppetmaster.commands.faults puppetmaster.commands.expectations",
    "control_messages": "pcs.messages pcs.launch",
    "detection": "replication.detection",
    "editing": "console.editing",
    "executed": "replication.executed Executed=ReplyCache",
    "failpoints": "replication.failpoints",
    "files": "console.data_files errors puppetmaster.files",
    "frontend": "client.operations Operation=ClientOperation",
    "functions.attempt": "runner.attempt",
    "functions.beginning": "functions.decisions",
    "gossip": "replication.gossip replication.snapshot Replication=ReplicaState Copy=Snapshot",
    "groups": "placement Groups=Shards",
    "guide": "console.guide",
    "joining": "replication.joining",
    "loading": "worker.loading worker.sources",
    "locks": "replication.participant",
    "log": "replication.log",
    "membership": "replication.membership",
    "memory": "testing.memory",
    "messages": "wire.messages",
    "operations": "replication.operations Waiting=PendingRequest",
    "outputs": "replication.outputs replication.config",
    "palette": "console.style Palette=Style",
    "peer_messages": "replication.messages replication.streams",
    "plain": "",
    "plain.aio": "client.aio",
    "plain.blocking": "client.sync",
    "plain.relay": "client.relay",
    "plain.shell": "client.shell",
    "plain.sockets": "client.sockets",
    "protocols.batch": "puppetmaster.batch",
    "protocols.collector": "worker.collector Collector=DebugReporter",
    "protocols.console": "protocols.terminal",
    "protocols.data_files": "puppetmaster.populate",
    "protocols.departure": "worker.departure Departure=Draining",
    "protocols.execution": "worker.execution chains.texts Terms=ExecutionPolicy",
    "protocols.frontend": "client.blocking client.storage_client wire.texts worker.run_storage FrontEnd=StorageClient",
    "protocols.handover": "chains.messages worker.handover HandOver=Handoff",
    "protocols.isolated": "worker.isolated",
    "protocols.isolation": "worker.isolation",
    "protocols.machines": "puppetmaster.pcs_directory Machines=PcsDirectory",
    "protocols.named_nodes": "puppetmaster.nodes Once=Event",
    "protocols.pcs": "pcs.client pcs.node PcsCommands=PcsNode",
    "protocols.peers": "protocols.link_pool Peers=ConnectionPool",
    "protocols.player": "puppetmaster.script_runner Player=ScriptRunner",
    "protocols.puppetmaster": "protocols.stdio puppetmaster.debug_port",
    "protocols.questions": "puppetmaster.commands.queries",
    "protocols.reports": "worker.reports Reports=ReportQueue",
    "protocols.scheduler": "scheduler.node",
    "protocols.storage": "storage.node",
    "protocols.system": "puppetmaster.cluster System=Cluster",
    "protocols.threads": "worker.threads client.blocking Late=TimedOut Job=Task",
    "protocols.trials": "puppetmaster.commands.expectations puppetmaster.client_runs",
    "protocols.worker": "worker.node worker.attempts",
    "protocols.workers": "scheduler.workers",
    "console.script": "puppetmaster.script console.syntax",
    "puppetmaster.commands.others": "puppetmaster.commands puppetmaster.commands.expectations",
    "redo": "chains.redo chains.records",
    "replica": "replication.replica",
    "replicas": "client.replicas Replicas=ReplicaDirectory",
    "requests": "replication.requests",
    "ring": "placement",
    "run_record": "chains.run_record wire.runs SLACK=REPORT_DELAY DOUBT=LATE_REPORT_WINDOW GRACE=RECOVERY_DELAY",
    "runs": "chains.runs chains.catalog",
    "scheduler.cancelling": "scheduling.plain",
    "scheduler.dispatch": "scheduling.dispatch",
    "scheduler.durable": "scheduling.durable",
    "scheduler.election": "scheduling.election",
    "scheduler.turns": "scheduling.turns",
    "scheduler.verification": "scheduling.verification",
    "script": "console.script console.commands console.fields",
    "services.forks": "protocols.forks",
    "services.launch": "pcs.launch",
    "services.node_process": "pcs.node_process pcs.kept_table",
    "services.own_pcs": "puppetmaster.local_pcs OwnPcs=PcsProcess",
    "services.processes": "pcs.processes services.logs TakenUp=AdoptedProcess",
    "services.terminal": "puppetmaster.tty",
    "sessions": "client.sessions UpdateIds=RequestIds Seen=CausalContext",
    "simulate.leader": "simulate.scheduler",
    "steps": "chains.steps",
    "store": "replication.store",
    "story": "console.run_report",
    "tables": "console.tables",
    "worker.loading": "runner.code.loading",
    "worker.sources": "runner.code.sources",
    "worker.unpacked": "runner.code.unpacked",
    "worker.temporary": "runner.code.temporary",
    "worker.execution": "worker.server.execution runner.policy runner.loader runner.failures",
    "worker.threads": "runner.threads",
    "worker.loops": "runner.loops worker.hosts.local AsyncioStorage=AsyncioCalls",
    "worker.interrupts": "runner.interrupts",
    "worker.isolation": "worker.hosts.isolated worker.hosts.environment OperatorProcess=IsolatedProcess",
    "worker.isolated": "runner.single",
    "worker.forks": "worker.hosts.forks",
    "worker.fork_server": "runner.process.fork_server",
    "worker.confined": "runner.process.sandbox",
    "worker.calls": "runner.process.seccomp",
    "worker.engines": "worker.hosts.engine",
    "worker.remote": "runner.engine.remote",
    "worker.printing": "runner.printing worker.server.step_log",
    "worker.run_storage": "worker.server.run_storage",
    "worker.node": "worker.server.node",
    "worker.reports": "worker.server.reports",
    "worker.registration": "worker.server.registration",
    "worker.departure": "worker.server.departure",
    "worker.shortage": "worker.server.shortage",
    "worker.collector": "worker.server.collector",
    "worker.attempts": "chains.worker.attempts chains.worker.step",
    "worker.handover": "chains.worker.handoff",
    "worker.outcomes": "chains.worker.reports",
    "worker.server.turns": "runner.turns",
    "worker.timing": "chains.worker.timing",
    "worker.runtime": "",
    "worker.runtime.attempt": "worker.hosts.connection",
    "worker.runtime.buffered_storage": "worker.server.buffered_storage",
    "worker.runtime.calls": "runner.process.seccomp",
    "worker.runtime.children": "runner.process.children",
    "worker.runtime.confined": "runner.process.sandbox",
    "worker.runtime.crashes": "runner.process.crashes",
    "worker.runtime.engine_bundles": "runner.engine.bundles",
    "worker.runtime.engine_runner": "runner.engine.child",
    "worker.runtime.engine_runners": "runner.engine.children",
    "worker.runtime.engines": "worker.hosts.engine",
    "worker.runtime.environments": "runner.code.environments",
    "worker.runtime.execution": "worker.server.execution",
    "worker.runtime.fork_server": "runner.process.fork_server",
    "worker.runtime.forks": "worker.hosts.forks",
    "worker.runtime.in_process": "runner.loader runner.finding runner.failures",
    "worker.runtime.inspection": "runner.process.inspection",
    "worker.runtime.interpreter": "runner.process.interpreter",
    "worker.runtime.interrupts": "runner.interrupts",
    "worker.runtime.isolated": "runner.single",
    "worker.runtime.isolation": "worker.isolation",
    "worker.runtime.lifetimes": "runner.lifetimes",
    "worker.runtime.listing": "worker.server.listing",
    "worker.runtime.log_lines": "runner.log_lines",
    "worker.runtime.loops": "worker.loops",
    "worker.runtime.policy": "runner.policy",
    "worker.runtime.printing": "worker.printing",
    "worker.runtime.remote": "runner.engine.remote",
    "worker.runtime.run_storage": "worker.server.run_storage",
    "worker.runtime.runner": "runner.shared Runner=SharedRunner",
    "worker.runtime.runner_messages": "runner.messages",
    "worker.runtime.runner_process": "worker.hosts.process worker.hosts.connection RemoteStep=Connection",
    "worker.runtime.runner_steps": "runner.attempt runner.pipes RunnerStep=Attempt",
    "worker.runtime.runners": "worker.hosts.shared worker.hosts.group",
    "worker.runtime.threads": "runner.threads",
    "worker.runtime.turns": "runner.turns",
    "worker.code": "",
    "worker.code.aliases": "runner.code.aliases",
    "worker.code.app": "runner.code.app",
    "worker.code.by_value": "runner.code.by_value",
    "worker.code.decorated": "runner.code.decorated",
    "worker.code.env_file": "runner.code.env_file",
    "worker.code.environment_cache": "runner.code.environment_cache",
    "worker.code.environments": "runner.code.environments",
    "worker.code.installer": "runner.code.installer",
    "worker.code.labelled": "runner.code.labelled",
    "worker.code.layer": "runner.code.layer",
    "worker.code.loading": "runner.code.loading",
    "worker.code.mistakes": "runner.code.mistakes",
    "worker.code.modules": "runner.code.modules",
    "worker.code.names": "runner.code.names",
    "worker.code.roots": "runner.code.roots",
    "worker.code.source": "runner.code.source",
    "worker.code.sources": "runner.code.sources",
    "worker.code.temporary": "runner.code.temporary",
    "worker.code.unpacked": "runner.code.unpacked",
    "worker.code.watch": "runner.code.watch",
    "backup.schedule": "supervisor.backups",
    "cli.config": "supervisor.node_options",
    "cli.control": "supervisor.control",
    "cli.founding": "supervisor.founding",
    "cli.generations": "supervisor.generations",
    "cli.layout": "supervisor.layout",
    "cli.member": "supervisor.member",
    "cli.progress": "supervisor.progress",
    "cli.recovered_identity": "supervisor.recovery.identity",
    "cli.recovered_settings": "supervisor.recovery.settings",
    "cli.recovery": "supervisor.recovery.steps",
    "cli.review": "supervisor.review cli.existing_project",
    "cli.running": "supervisor.running supervisor.declaring Running=Supervisor",
    "cli.scripted": "supervisor.scripted",
    "cli.settings": "supervisor.settings",
    "cli.state": "project.state",
    "cli.store_owner": "supervisor.store_owner",
    "cli.supervisor": "supervisor.pcs_process Supervisor=PcsProcess",
    "cli.unfinished_join": "supervisor.joining",
    "cli.upkeep": "supervisor.upkeep",
    "client.locate": "project.locate",
    "client.project": "project.config",
    "security.generations": "cluster.generations project.state",
    "security.invitations": "cluster.invitations",
    "security.machine": "cluster.folder",
    "security.registrar": "cluster.registrar",
}
"""Each former module of `dida`: the modules that hold its names now, in search order, then any `OldName=NewName`."""

_Class = TypeVar("_Class", bound=type)


class MovedModules:
    """An import hook that serves the paths in `MOVED`. Their names are the very objects of the new modules."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, old = name.partition(".")
        if package != "dida" or old not in MOVED:
            return None
        loader: Any = self
        return ModuleSpec(name, loader, is_package=any(each.startswith(f"{old}.") for each in MOVED))

    def create_module(self, spec: ModuleSpec) -> None:
        """Use a plain module."""

    def exec_module(self, module: ModuleType) -> None:
        words = MOVED[module.__name__.removeprefix("dida.")].split()
        if len(words) == 1:  # the very module, so that assignments to its names take effect
            sys.modules[module.__name__] = import_module(f"dida.{words[0]}")
            return
        names = vars(module)
        for source in (import_module(f"dida.{word}") for word in words if "=" not in word):
            for name, value in list(vars(source).items()):
                if not name.startswith("_") and not isinstance(value, ModuleType):
                    names.setdefault(name, value)
        for old, new in (word.split("=") for word in words if "=" in word):
            names[old] = names[new]


def attrs_compatible(struct: _Class) -> _Class:
    """Let `attrs.asdict`, `attrs.evolve` and the like accept a msgspec Struct and its subclasses."""
    struct.__attrs_attrs__ = _AttrsFields()  # type: ignore[attr-defined]
    return struct


class _AttrsFields:
    """Computed on first use, so that clients start without importing attrs."""

    def __get__(self, instance: object, owner: Any) -> Any:
        return _attrs_fields(owner.__struct_fields__)


@cache
def _attrs_fields(names: tuple[str, ...]) -> Any:
    import attrs

    return attrs.fields(attrs.make_class("Fields", list(names)))
