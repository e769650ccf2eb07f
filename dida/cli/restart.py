"""`dida restart`: replaces this machine's nodes one at a time, with the settings that `dida.toml` has now."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dida.addresses import Address
from dida.cli.output import report, say, warn
from dida.client.declared import Declared
from dida.cluster.folder import MachineFolder
from dida.errors import NO_SUCH_NODE, DidaError, Unavailable, UserError
from dida.file_modes import PRIVATE_DIRECTORY
from dida.pcs.messages import NodeEntry
from dida.project.config import CONFIG, Project
from dida.project.locate import FOLDER, MEMBERSHIP, SystemState, read_state
from dida.project.state import no_system_error, running_pid
from dida.security.files import alone_in
from dida.supervisor.layout import FreePorts, Layout, Node, issue_certificates, on_one_machine
from dida.supervisor.review import review
from dida.supervisor.settings import fixed_part, options_of, replication_factor, settings
from dida.wire.app import App

if TYPE_CHECKING:
    from dida.supervisor.control import Control
    from dida.supervisor.stand_in import StandIn

ORDER = ("storage", "scheduler", "worker", "http")
ANEW = "run dida down and dida up"


@click.command()
@click.argument("what", metavar="[NODE | workers | all]", default="all")
def restart(what: str) -> None:
    """Restart nodes one at a time, with the current dida.toml.

    It acts on this machine's nodes, and waits for each. Nodes that are dead or new are started first.
    """
    from dida.supervisor.control import Control
    from dida.supervisor.running import declare
    from dida.supervisor.stand_in import StandIn

    folder = Path(FOLDER).absolute()
    if running_pid(folder) is None or (state := read_state(folder)) is None:
        raise no_system_error()
    if not state.pcs:
        raise UserError(f"this system was started with a script or by an earlier release: {ANEW}")
    if not (os.path.isdir(state.project) and folder.parent.samefile(state.project)):
        raise UserError(f"this directory has moved since its system started in {state.project}: {ANEW}")
    machine = MachineFolder(folder / MEMBERSHIP).read()
    project = settings(state.flags, machine)
    fixed = fixed_part(project, in_cluster := machine is not None or project.cluster is not None)
    if changed := [name for name, value in fixed.items() if name in state.fixed and state.fixed[name] != value]:
        raise UserError(f"{CONFIG}: {changed[-1]} cannot change while the system runs: {ANEW}")
    review(project, Path(CONFIG))
    declared, control = Declared(project), Control(Address.parse(state.pcs), state.tls, say)
    (folder / "logs").mkdir(PRIVATE_DIRECTORY, exist_ok=True)
    with alone_in(folder / "logs"):
        entries = {entry.id: entry for entry in control.table().nodes}
        if in_cluster:
            from dida.supervisor.member import Member

            member = Member(folder, project, state.flags)
            layout, listen = member.layout, member.listen
        else:
            running = {id: Address.parse(entry.url) for id, entry in entries.items()}
            running["pcs"] = Address.parse(state.pcs)
            free = FreePorts(project.ports, [each.port for each in running.values()])
            layout, listen = on_one_machine(project, free, running), ""
        options = options_of(project, folder.parent, in_cluster, listen)
        chosen = _chosen(what, layout, entries, project, state)
        if in_cluster:
            member.certify()
        elif project.tls:
            issue_certificates(folder / "tls", chosen)
        for node in chosen:
            _replace(control, layout, node, options, in_cluster, project.app, StandIn(control, folder, project, say))
        if what in ("all", "workers"):
            _retire(control, layout, what)
    if what == "all" and not declared.is_empty:
        declare(declared, state)


def _chosen(
    what: str, layout: Layout, entries: dict[str, NodeEntry], project: Project, state: SystemState
) -> list[Node]:
    """Return the nodes in the order of their restarts. Raises UserError if one could lose records."""
    nodes = [node for node in layout.nodes if what in ("all", node.id) or (what, node.role) == ("workers", "worker")]
    if not nodes:
        known = ", ".join(node.id for node in layout.nodes)
        raise DidaError(NO_SUCH_NODE, what, f"this machine has {known}; workers and all name several")
    is_ready = {node.id: node.id in entries and entries[node.id].state == "ready" for node in layout.nodes}
    storage = {node.id for node in layout.storage}
    if what == "all" and any(it.role == "storage" and it.id not in storage and not it.owner for it in entries.values()):
        raise UserError(f"{CONFIG}: storage-nodes cannot shrink while the system runs: {ANEW}")
    factor = replication_factor(project)
    if factor and storage - entries.keys():
        raise UserError(f"{CONFIG}: with replication-factor, storage-nodes cannot change while the system runs")
    for node in nodes:
        holders = len(storage) if what == "all" else sum(is_ready.get(id, False) for id in storage)
        if state.memory_only and node.role == "storage" and is_ready[node.id] and min(holders, factor or 2) == 1:
            why = "it has the only copy of its records, in memory"
            raise UserError(f"{node.id} cannot restart: {why}; name other nodes, as in dida restart workers")
    return sorted(nodes, key=lambda node: (is_ready[node.id], ORDER.index(node.role)))


@contextmanager
def _postponing_signals(notice: str) -> Iterator[None]:
    """Hold back a signal that would end this process until the block is done. A second Ctrl-C takes effect at once."""
    from dida.supervisor.running import ENDING

    received: list[int] = []

    def postpone(number: int, frame: object) -> None:
        if received and number == signal.SIGINT:
            raise KeyboardInterrupt
        received.append(number)
        report(notice, error=True)

    handlers = {each: signal.signal(each, postpone) for each in ENDING if signal.getsignal(each) != signal.SIG_IGN}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if received:
        signal.raise_signal(received[0])


def _replace(
    control: Control,
    layout: Layout,
    node: Node,
    options: list[str],
    in_cluster: bool,
    app: App | None,
    stand_in: StandIn,
) -> None:
    with _postponing_signals(f"{node.id} is started again first; another Ctrl-C leaves it down"):
        for entry in (entry for entry in control.table().nodes if entry.id == node.id):
            if entry.state != "ended":
                say(f"stopping {node.id}")
            if error := control.stop(entry, on_long_drain=lambda: stand_in.start(node, layout, options)):
                report(error, error=True)
        control.start(layout, [node], options)
        if stand_in.id:  # an interruption must not leave it behind
            try:
                _await_node(control, node, in_cluster, app)
            finally:
                if error := stand_in.stop():
                    warn(error)
            return
    _await_node(control, node, in_cluster, app)


def _await_node(control: Control, node: Node, in_cluster: bool, app: App | None) -> None:
    peers = [it for it in control.table().nodes if it.role == "storage" and it.id != node.id and it.state != "ready"]
    if node.role == "storage" and peers and not in_cluster:  # it may be unable to serve without them
        control.await_ready([node], ["storage"], 5.0)
        return
    try:
        control.await_ready([node], app=app)
        for text in control.check_imports([node], app):
            report(f"warning: {text}", error=True)
    except Unavailable as problem:
        raise Unavailable(f"{problem.words[0]}; no further node was restarted") from None


def _retire(control: Control, layout: Layout, what: str) -> None:
    """Stop the workers and schedulers that the settings no longer ask for."""
    wanted = {node.id for node in layout.nodes}
    for entry in control.table().nodes:
        is_surplus = entry.role == "worker" or (entry.role, what) == ("scheduler", "all")
        if is_surplus and entry.id not in wanted and not entry.owner:
            say(f"stopping {entry.id}, which is no longer needed")
            if error := control.stop(entry, forget=True):
                warn(error)
