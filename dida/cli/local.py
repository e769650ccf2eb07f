"""Commands that start a system on this machine: `up` and `play`.

`up` writes a script for the puppetmaster, and keeps that running: there is one way to start nodes.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import sys
import webbrowser
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import IO, Any

import click
from msgspec import json, structs

import dida
from dida.cli.config import node_options
from dida.cli.down import DISCARDED, STOP_TIMEOUT
from dida.cli.inputs import read_input
from dida.cli.output import warn
from dida.cli.queues import warn_of_missing
from dida.cli.state import FOLDER, LAST_DATA, STATE, STOP_ERRORS, SystemState, claim, read_state
from dida.client.project import CONFIG, Project, load, resolved
from dida.console.data_files import MAX_SIZE
from dida.errors import DidaError, UserError
from dida.security.files import write

TWISTD = "from twisted.scripts.twistd import run; run()"
START = 60.0
"""Time-out for a system to start, in seconds."""
ENDING = (signal.SIGINT, signal.SIGTERM)
PORTS = {"storage": 5001, "worker": 4001, "scheduler": 2000, "http": 8080}
"""Where each role begins to look for free ports."""


class _Ports:
    """Free ports of this machine."""

    def __init__(self, first: int | None) -> None:
        self._next = dict(PORTS) if first is None else dict.fromkeys(PORTS, first)
        self._shared = first is not None
        self.taken: list[int] = []

    def take(self, role: str) -> int:
        """Return the next free port of a role."""
        while True:
            port = self._next[role]
            for each in self._next if self._shared else (role,):
                self._next[each] = port + 1
            if port > 65_535:
                raise UserError("no free port is left: choose a lower --ports")
            if _is_free(port):
                return port
            self.taken.append(port)


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


@click.command()
@click.argument("script", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--storage-nodes", type=click.IntRange(1, 99), help="number of storage nodes (default 3)")
@click.option("--worker-nodes", type=click.IntRange(1, 99), help="number of workers (default 2)")
@click.option("--scheduler-nodes", type=click.IntRange(1, 9), help="number of schedulers; 2 adds a standby (default 1)")
@click.option("--operators", type=click.Path(exists=True, file_okay=False), help="directory of operator files")
@click.option("--data", type=click.Path(file_okay=False), help="directory for persistent data")
@click.option("--memory", is_flag=True, help="keep data in memory only, even if dida.toml names a data directory")
@click.option("--ports", type=click.IntRange(1024, 65_000), help="first port to try (default: 5001, 4001, 2000)")
@click.option("--http", type=click.IntRange(1, 65_535), help="gateway port (default: the first free one from 8080)")
@click.option("--tls/--no-tls", default=None, help="issue certificates and use TLS")
@click.option("--open", "browser", is_flag=True, help="open the dashboard in a browser")
@click.option("--detach", is_flag=True, help="run in the background; stop it with dida down")
def up(script: Path | None, memory: bool, browser: bool, detach: bool, **flags: Any) -> None:
    """Start a local system; Ctrl-C stops it.

    Flags override the settings in dida.toml. SCRIPT is checked first, and played once the nodes are ready.

    State and logs are kept in .dida.
    """
    from dida.client.declared import Declared
    from dida.pcs.data_root import check_data_root

    project = _settings(flags, memory)
    check_data_root(project.data)
    declared = Declared(project)
    options = node_options(project, CONFIG)
    folder = Path(FOLDER).absolute()
    options += [f"{role}.project={folder.parent}" for role in ("storage", "scheduler")]
    if project.app is not None:
        resolved(project.app, Path(), CONFIG)
        options.append(f"worker.app={Path(CONFIG).absolute()}")
    lock = claim(folder)
    if script is not None and not script.is_file():  # a pipe can be read only once
        (folder / "script").write_bytes(read_input(str(script), MAX_SIZE))
        script = folder / "script"
    free = _Ports(project.ports)
    storage = [f"localhost:{free.take('storage')}" for _ in range(project.storage_nodes)]
    lines = [f"storage s{number} {url} 0" for number, url in enumerate(storage, 1)]
    lines += [f"worker w{number} localhost:{free.take('worker')} 0" for number in range(1, project.worker_nodes + 1)]
    schedulers = [f"localhost:{free.take('scheduler')}" for _ in range(project.scheduler_nodes)]
    lines += [f"scheduler sc{number} {url}{' standby' * (number > 1)}" for number, url in enumerate(schedulers, 1)]
    if project.http and not _is_free(project.http):
        raise UserError(f"port {project.http} is in use or not permitted: choose another --http")
    gateway = project.http or free.take("http")
    lines.append(f"http g1 localhost:{gateway}")
    if script is not None:
        _check_script(script, lines)
    if detach:
        _go_on_in_background(folder)
    print(os.getpid(), file=lock, flush=True)  # for dida down
    if free.taken:
        click.echo(f"ports    in use: {' '.join(map(str, free.taken))}; using the next free ones")
    words = ["--stay", "--metrics", "0", "--logs", str(folder / "logs"), "--deadline", str(START)]
    words += ["--operators", project.operators] if project.operators else []
    words += ["--data", project.data] if project.data else []
    words += [f"--node-option={option}" for option in options]
    words += [f"--first={line}" for line in lines]
    certificate = _certificates(folder / "tls", lines) if project.tls else None
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        os.environ.setdefault("MALLOC_ARENA_MAX", "2")  # else glibc reserves 64 MiB for each thread of a worker
    early: list[int] = []
    for number in ENDING:  # while the process is being made nobody could end it
        signal.signal(number, lambda number, frame: early.append(number))
    process = subprocess.Popen(  # noqa: S603
        [sys.executable, "-c", TWISTD, "-n", "puppetmaster", *words],
        stdin=script.open("rb") if script is not None else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        start_new_session=True,  # Ctrl-C is for this process, which ends that one in order
        env={**os.environ, **({"DIDA_TLS": str(certificate.parent)} if certificate is not None else {})},
    )
    assert process.stdout is not None
    try:
        for number in ENDING:
            signal.signal(number, signal.default_int_handler)
        if early:
            raise KeyboardInterrupt
        pcs = _await_ready(process.stdout, len(lines))
        page = f"{'https' if project.tls else 'http'}://localhost:{gateway}"
        urls = [*schedulers, *storage, *pcs]
        state = SystemState(urls, os.getpid(), page, str(certificate or ""), str(folder.parent), not project.data)
        if declared.queues or declared.schedules or len(schedulers) > 1:
            with dida.connect(*urls, tls=state.tls or None, deadline=START) as client:
                client.queues()  # waits for a leader
                for line in declared.apply(client):
                    click.echo(line)
                warn_of_missing(client, declared.operators)
        _report_data(project.data, folder)
        if script is not None and detach:
            click.echo(f"script   continues in the background; its results go to {FOLDER}/up.log")
        _say_next(project.operators or ("." if project.app else None), gateway, certificate)
        if script is None:
            click.echo(process.stdout.readline(), nl=False)  # the summary, before --detach returns
        write(folder / STATE, json.encode(state))
        if browser:
            webbrowser.open(page)
        for line in process.stdout:
            click.echo(line, nl=False)
        sys.exit(process.wait())  # the script has a line quit, or the puppetmaster was ended
    finally:
        _end(process, folder)


def _settings(flags: dict[str, Any], memory: bool) -> Project:
    """Return the settings of dida.toml, overridden by the flags that were given."""
    if memory and flags["data"]:
        raise click.UsageError("--memory and --data are mutually exclusive")
    given = {name: value for name, value in flags.items() if value is not None}
    project = structs.replace(load(Path(CONFIG), Project), **given)
    data, operators = (path and os.path.expanduser(path) for path in (project.data, project.operators))
    if operators and not os.path.isdir(operators):
        raise UserError(f"{CONFIG}: invalid operators: {operators} is not a directory")
    return structs.replace(
        project, data=None if memory else data, operators=operators, app=None if operators else project.app
    )


def _check_script(script: Path, nodes: list[str]) -> None:
    """Raise UserError if the script has lines that cannot succeed after the lines that start the nodes."""
    from dida.console.script import parse_script
    from dida.puppetmaster import checking
    from dida.services.stock import stock_folder

    lines = parse_script("\n".join(nodes).encode()) + parse_script(read_input(str(script), MAX_SIZE), str(script))
    if wrong := checking.check(lines, [stock_folder("pmscripts")], ()):
        raise UserError("\n".join(f"{line}: {problem}" for line, problem in wrong))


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


def _certificates(folder: Path, lines: list[str]) -> Path:
    """Issue what the nodes of a script need, and return the certificate of whoever has started them."""
    from dida.protocols.clock import utc
    from dida.security.authority import CA, create, issue
    from dida.security.identity import Identity

    if not (folder / f"{CA}.key").exists():
        create(folder, "dida", utc())
    nodes = [tuple(line.split()[:2]) for line in lines]
    for kind, id in (*nodes, ("pcs", "pcs"), ("puppetmaster", "puppetmaster")):
        issue(folder, Identity("dida", kind, id), utc())
    return issue(folder, Identity("dida", "admin", "me"), utc())


def _go_on_in_background(folder: Path) -> None:
    """Return in a new process of a new session. This one prints what that prints, and ends when its system is ready."""
    log = folder / "up.log"
    with log.open("wb") as output:
        if (child := os.fork()) == 0:
            os.setsid()
            with open(os.devnull, "rb") as nothing:
                os.dup2(nothing.fileno(), 0)
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            return
    from dida.protocols.clock import sleep

    status = 0
    while not (folder / STATE).exists():
        ended, status = os.waitpid(child, os.WNOHANG)
        if ended:
            break
        sleep(0.05)  # a file can't be awaited
    text = log.read_text().replace("Next, in another terminal in this folder:", "Next:")
    for line in text.replace("Ctrl-C stops the system.", "dida down stops the system.").splitlines():
        click.echo(line, err=line.startswith("dida: "))
    sys.exit(os.waitstatus_to_exitcode(status))


def _await_ready(output: IO[str], nodes: int) -> list[str]:
    """Print what the puppetmaster prints, until all nodes are ready. Return the addresses of the PCS it has started."""
    pcs: list[str] = []
    ready = 0
    for line in output:
        click.echo(line, nl=False)
        if line.startswith("pcs "):
            pcs.append(line.split()[-1])
        ready += line.startswith("ready ")
        if ready == nodes:
            return pcs
        if line.startswith("played "):
            break
    raise DidaError("unavailable", "the system did not start; the lines above say why")


def _say_next(own: str | None, gateway: int, certificate: Path | None) -> None:
    """Name some commands; `own` is the operators folder, if it is not the stock one."""
    url = f"localhost:{gateway}"
    if certificate is not None:
        mine = os.path.relpath(certificate.with_suffix(""))
        url = f"--cacert {os.path.dirname(mine)}/ca.pem --cert {mine}.pem --key {mine}.key https://{url}"
    click.echo("\nNext, in another terminal in this folder:")
    stock = ("dida run 13 IncrementOperator", "run an operator on it")
    for command, what in (
        ("dida put 13 1", "write a record"),
        stock if own is None and not Path("operators").is_dir() else ("dida operators", "see what can be run"),
        ("dida status", "see the nodes"),
        (f"curl {url}/v1/nodes", "the same over HTTP"),
    ):
        click.echo(f"  {command:32}  {what}")
    click.echo(f"Dashboard: http{'s' if certificate is not None else ''}://localhost:{gateway}")
    click.echo("Ctrl-C stops the system.")


def _end(process: subprocess.Popen[str], folder: Path) -> None:
    """Stop the puppetmaster, which stops its nodes. Exit with status 1 if one of them fails to stop cleanly."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second dida down must not release the lock early
    state = None
    with suppress(UserError):
        state = read_state(folder)
    (folder / STATE).unlink(missing_ok=True)
    errors: list[str] = []
    process.send_signal(signal.SIGTERM)
    reader = Thread(target=_pass_on, args=(process.stdout, errors), daemon=True)
    reader.start()
    try:
        process.wait(STOP_TIMEOUT - 5)
    except subprocess.TimeoutExpired:
        process.kill()
        errors.append(f"the nodes did not stop in time: see the logs in {folder / 'logs'}\n")
    reader.join(2)
    if state is not None and state.memory_only:
        warn(DISCARDED)
    if errors:
        write(folder / STOP_ERRORS, "".join(errors).encode())
        sys.exit(1)


def _pass_on(output: IO[str], errors: list[str]) -> None:
    for line in output:
        if line.startswith(("failed ", "left ")):
            errors.append(line.split(maxsplit=1)[1])
        click.echo(line, nl=False)


@click.command()
@click.argument("script", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--keep", is_flag=True, help="leave the nodes running at the end")
def play(script: Path, keep: bool) -> None:
    """Play a puppetmaster script, then stop its nodes."""
    _become_puppetmaster(script, *(["--keep"] if keep else []))


def check_script(script: Path) -> None:
    """Replace this process with a puppetmaster that checks the script."""
    _become_puppetmaster(script, "--check")


def _become_puppetmaster(script: Path, *words: str) -> None:
    with script.open("rb") as file:
        os.dup2(file.fileno(), 0)
    os.execv(sys.executable, [sys.executable, "-c", TWISTD, "-n", "puppetmaster", *words])  # noqa: S606
