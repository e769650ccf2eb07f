"""The life of `dida up`, from the start of its nodes to their end."""

from __future__ import annotations

import os
import resource
import signal
import sys
import webbrowser
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any, NoReturn

import click
from msgspec import json

import dida
from dida.backup.encryption import PASSPHRASE
from dida.cli.down import DISCARDED
from dida.cli.output import report, warn
from dida.cli.queues import warn_of_missing
from dida.client.declared import Declared
from dida.cluster.folder import TOKENS
from dida.cluster.generations import generation_of
from dida.errors import DidaError, TimedOut, Unavailable, plain
from dida.pcs.messages import HURRIED
from dida.project.config import CONFIG, Project
from dida.project.locate import FOLDER, STATE, SystemState
from dida.project.state import LAST_DATA, STOP_ERRORS
from dida.protocols.clock import sleep
from dida.security.files import write
from dida.supervisor.control import START, start_timeout
from dida.supervisor.layout import Layout, issue_certificates
from dida.supervisor.pcs_process import Supervisor
from dida.supervisor.progress import showing_progress
from dida.supervisor.scripted import Puppetmaster
from dida.supervisor.settings import fixed_part

if TYPE_CHECKING:
    from dida.supervisor.member import Member

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
STORAGE_PATIENCE = 8.0
"""Seconds that a server waits for its storage node, which may need other machines, before it counts as started."""
DECLARED = "declared"
"""The file in a machine's directory with the queues and schedules that it has applied last."""


class Running:
    """Creating it checks the project's queues and schedules."""

    def __init__(self, folder: Path, project: Project, flags: Mapping[str, Any], options: Sequence[str]) -> None:
        self._folder = folder
        self._logs = folder / "logs"
        self._project = project
        self._flags = dict(flags)
        self._options = options
        self._declared = Declared(project)
        self._started = False
        self._warnings: list[str] = []
        """About the application. They are printed last, where they are seen."""
        self._passphrase = os.environ.pop(PASSPHRASE, "")  # the nodes, and the code that they run, must not get it
        if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
            os.environ.setdefault("MALLOC_ARENA_MAX", "2")  # else glibc reserves 64 MiB for each thread of a worker

    def with_script(self, layout: Layout, script: Path, browser: bool, detached: bool) -> NoReturn:
        """Have a puppetmaster start the nodes and play a script, and end with it."""
        project, certificate = self._project, self._certificates(layout)
        _warn_of_vanished_data(project.data, self._folder)
        words = ["--metrics", "0", "--logs", str(self._logs), "--deadline", str(start_timeout(project.app))]
        words += ["--operators", project.operators] if project.operators else []
        words += ["--data", project.data] if project.data else []
        words += [f"--node-option={option}" for option in self._options]
        with self._until_interrupted(lambda: puppetmaster.stop(self._logs)) as interruptible:
            puppetmaster = Puppetmaster(script, layout, words, _environment(certificate))
            interruptible()
            with showing_progress(project.app, lambda: "the workers to import the application"):
                state = self._state(layout, certificate, puppetmaster.await_ready())
            self._declare(state, len(layout.schedulers) > 1)
            if detached:
                click.echo(f"script   continues in the background; its results go to {FOLDER}/up.log")
            self._announce(state, browser)
            sys.exit(puppetmaster.wait())

    def supervised(self, layout: Layout, member: Member | None, browser: bool) -> None:
        """Start the nodes through a PCS, and keep them running."""
        project = self._project
        own_storage = layout.of_role("storage")
        has_vanished = bool(own_storage) and _warn_of_vanished_data(project.data, self._folder)
        words = [
            f"--metrics={'url' if member else 0}",
            f"--restart={project.restart}",
            "--serves=dida up",
            "--max-nodes=256",
            f"--project={self._folder.parent}",
        ]
        words += [f"--data={project.data}"] if project.data else []
        if has_vanished and len(own_storage) == len(layout.storage):  # otherwise the other servers have the records
            words.append(f"--vanished={project.data}")
        if member is not None:
            self._as_member(member, words, browser)
            return
        certificate = self._certificates(layout)
        supervisor = Supervisor(layout.pcs, self._logs, words, _environment(certificate), certificate)
        with self._until_interrupted(lambda: _stop(supervisor, HURRIED)) as interruptible:
            interruptible()
            self._start(supervisor, layout)
            supervisor.control.await_ready(layout.nodes, app=project.app)
            self._warnings = supervisor.control.check_imports(layout.nodes, project.app)
            state = self._state(layout, certificate)
            self._declare(state, len(layout.schedulers) > 1)
            self._announce(state, browser)
            supervisor.watch(lambda: None, lambda: self._declare_in_background(state))

    def _as_member(self, member: Member, words: list[str], browser: bool) -> None:
        from dida.supervisor.upkeep import Upkeep

        layout, folder, machine = member.layout, member.folder, member.save()
        certificate, upkeep = str(folder.certificate(machine.client_id)), Upkeep(folder)
        words += [f"--cluster={folder.path}", *([f"--listen={member.listen}"] if member.listen else [])]
        environment = {"DIDA_TLS": str(folder.path), "DIDA_TOKENS": str(folder.path / TOKENS)}
        state = self._state(layout, certificate)
        is_certified = upkeep.certify(self._project.worker_nodes)
        supervisor = Supervisor(layout.pcs, self._logs, words, environment, certificate)
        with self._until_interrupted(lambda: _stop(supervisor, None)) as interruptible:
            interruptible()
            if not is_certified:
                report("waiting  the nodes start as soon as a server renews this machine's certificates")
                self._record(state)
                while not upkeep.certify(self._project.worker_nodes):
                    sleep(1)
            upkeep.check()
            upkeep.start(self._project.blobs)
            self._start(supervisor, layout)
            for node in supervisor.control.await_ready(layout.nodes, ["storage"], STORAGE_PATIENCE, self._project.app):
                report(f"waiting  {node.id} serves once it has the records, and a majority of the servers is running")
            # A slow import must not stop this machine, which the others need.
            self._warnings = supervisor.control.check_imports(layout.nodes, self._project.app, strict=False)
            upkeep.check()
            applied = json.encode([self._project.queues, self._project.schedules], enc_hook=str)
            is_founder = machine.name == machine.settings.servers[0] and not generation_of(self._folder).server
            if not (note := folder.path / DECLARED).exists() and not is_founder:
                write(note, applied)  # a machine that joins or was recovered must not undo what dida deploy has set
            if not note.exists() or note.read_bytes() != applied:
                self._declare_in_background(state, lambda: write(note, applied)).join(STORAGE_PATIENCE)
            elif is_founder:  # the settings of a framework may name new queues
                self._declared = Declared(Project(app=self._project.app))
                self._declare_in_background(state).join(STORAGE_PATIENCE)
            joined = {each.name for each in folder.roster().active().values() if each.role == "server"}
            self._announce(state, browser, [name for name in machine.settings.servers if name not in joined])
            supervisor.watch(upkeep.check, lambda: None)

    def _start(self, supervisor: Supervisor, layout: Layout) -> None:
        report(f"starting {' '.join(node.id for node in layout.nodes)}; logs in {self._logs}")
        supervisor.start_pcs()
        report(f"pcs      started at {layout.pcs.address}")
        supervisor.control.start(layout, layout.nodes, self._options)

    @contextmanager
    def _until_interrupted(self, stop: Callable[[], list[str]]) -> Iterator[Callable[[], None]]:
        """Call `stop` at the end. Signals wait until the function that this yields is called, when it can work."""
        early: list[int] = []
        numbers = [each for each in ENDING if each != signal.SIGHUP or signal.getsignal(each) != signal.SIG_IGN]
        for number in numbers:
            signal.signal(number, lambda number, frame: early.append(number))
        can_stop = False

        def interruptible() -> None:
            nonlocal can_stop
            can_stop = True
            for number in numbers:
                signal.signal(number, signal.default_int_handler)
            if early:
                raise KeyboardInterrupt

        try:
            yield interruptible
        finally:
            for number in (signal.SIGTERM, signal.SIGHUP):  # a second dida down must not release the lock early
                signal.signal(number, signal.SIG_IGN)
            self._print_warnings()  # they may explain why the start has failed
            (self._folder / STATE).unlink(missing_ok=True)
            errors = stop() if can_stop else []
            if self._started and not self._project.data:
                report(DISCARDED, error=True)
            if errors:
                write(self._folder / STOP_ERRORS, "".join(f"{line}\n" for line in errors).encode())
                sys.exit(1)

    def _certificates(self, layout: Layout) -> str:
        """Issue what the nodes of one machine need, and return the certificate of its user; nothing without TLS."""
        if not self._project.tls:
            return ""
        others = ("puppetmaster", "puppetmaster"), ("admin", "me")
        return str(issue_certificates(self._folder / "tls", [*layout.nodes, layout.pcs, *others]))

    def _state(self, layout: Layout, certificate: str, script_pcs: list[str] | None = None) -> SystemState:
        project = self._project
        urls = [str(node.address) for node in (*layout.schedulers, *layout.storage)]
        gateway = next((f"http{'s' * bool(project.tls)}://{node.address}" for node in layout.of_role("http")), "")
        pcs = str(layout.pcs.address) if script_pcs is None else ""
        root, fixed = str(self._folder.parent), fixed_part(project, not layout.expected_workers)
        urls += script_pcs or filter(None, [pcs])
        return SystemState(urls, os.getpid(), gateway, certificate, root, not project.data, pcs, self._flags, fixed)

    def _declare(self, state: SystemState, await_leader: bool = False) -> None:
        if not self._declared.is_empty or await_leader:
            declare(self._declared, state)

    def _declare_in_background(self, state: SystemState, then: Callable[[], None] = lambda: None) -> Thread:
        def keep_trying() -> None:
            while True:
                try:
                    self._declare(state)
                    return then()
                except (Unavailable, TimedOut):
                    sleep(1)
                except DidaError as problem:
                    return report(plain(problem), error=True)

        (thread := Thread(target=keep_trying, daemon=True)).start()
        return thread

    def _announce(self, state: SystemState, browser: bool, absent: Sequence[str] | None = None) -> None:
        """Say what to do next, and record the system. `absent` are the servers of a cluster that have not joined."""
        _report_data(self._project.data, self._folder)
        report("")
        report("Next, in another terminal in this folder:")
        for command, what in self._first_steps(state) if absent is None else _steps_in_cluster(state, absent):
            report(f"  {command:32}  {what}")
        if state.http:
            report(f"Dashboard: {state.http}")
        report("Ctrl-C stops the system." if absent is None else "Ctrl-C stops this machine's nodes.")
        self._print_warnings()
        self._start_backups(state)
        self._record(state)
        if browser and state.http:
            webbrowser.open(state.http)

    def _print_warnings(self) -> None:
        while self._warnings:
            report(f"warning: {self._warnings.pop(0)}", error=True)

    def _start_backups(self, state: SystemState) -> None:
        from dida.supervisor.backups import Schedule

        table = self._project.backup
        if table and not state.pcs:
            warn("[backup] has no effect on the system of a script: use dida backup create")
        if not (state.pcs and state.http):  # only servers have a gateway
            return
        if table and table.to in generation_of(self._folder).paused_backups:
            warn(f"backups are paused, since {table.to} belongs to the original system: set another place in [backup]")
        Thread(target=Schedule(self._folder, state, self._passphrase, report).run, daemon=True).start()

    def _first_steps(self, state: SystemState) -> list[tuple[str, str]]:
        url = state.http.removeprefix("http://")
        if state.tls:
            mine = os.path.relpath(state.tls.removesuffix(".pem"))
            url = f"--cacert {os.path.dirname(mine)}/ca.pem --cert {mine}.pem --key {mine}.key {url}"
        if self._project.operators or self._project.app or Path("operators").is_dir():
            first = [("dida operators", "see what can be run"), ("dida runs", "see what has run")]
        else:
            first = [("dida put 13 1", "write a record"), ("dida run 13 IncrementOperator", "run an operator on it")]
        return [
            *first,
            ("dida status", "see the nodes"),
            (f"curl {url}/v1/nodes", "the same over HTTP"),
        ]

    def _record(self, state: SystemState) -> None:
        write(self._folder / STATE, json.encode(state))
        self._started = True


def declare(declared: Declared, state: SystemState) -> None:
    """Apply a project's queues and schedules, as soon as the system has a leader."""
    with dida.connect(*state.urls, tls=state.tls or None, deadline=START) as client:
        client.queues()
        for line in declared.apply(client):
            report(line)
        warn_of_missing(client, declared.operators)


def _steps_in_cluster(state: SystemState, absent: Sequence[str]) -> Iterator[tuple[str, str]]:
    if absent and state.http:
        yield "dida invite --role server", f"print the command that {' and '.join(absent)} must run"
    yield "dida status", "see the whole cluster"
    if state.http:
        yield "dida token new viewer NAME", "create a token for the dashboard"


def _environment(certificate: str) -> dict[str, str]:
    return {"DIDA_TLS": os.path.dirname(certificate)} if certificate else {}


def _stop(supervisor: Supervisor, hurry: float | None) -> list[str]:
    def force(number: int, frame: object) -> None:
        """Pass a second signal on to the workers that are waiting for steps which cannot run again."""
        workers = list(supervisor.control.awaited)
        for pid in workers:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        if number == signal.SIGINT and not workers:
            raise KeyboardInterrupt

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, force)
    errors = supervisor.stop(hurry)
    for line in errors:
        report(f"failed   {line}")
    report("stopped")
    return errors


def _warn_of_vanished_data(data: str | None, folder: Path) -> bool:
    """Warn and return True if the previous system's data directory is empty now, as when its disk is not mounted."""
    from dida.disk.folder import storage_folders

    record = folder / LAST_DATA
    if data and record.exists() and record.read_bytes() == os.fsencode(data) and not storage_folders(Path(data)):
        what = f"{data} has no records, although the previous system here used it"
        report(f"{what}: if its disk is not mounted, run dida down and mount it", error=True)
        return True
    return False


def _report_data(data: str | None, folder: Path) -> None:
    """Warn if the system keeps nothing, or does not use the data directory that it used before."""
    record = folder / LAST_DATA
    previous = os.fsdecode(record.read_bytes()) if record.exists() else ""
    if data:
        write(record, os.fsencode(data))
    else:
        warn(f"this system is memory-only: records are lost when it stops; use --data DIR, or set data in {CONFIG}")
    if os.path.isdir(previous) and not (data and os.path.realpath(data) == os.path.realpath(previous)):
        warn(f"the previous system here used --data {previous}: those records are still there, but are not loaded")
