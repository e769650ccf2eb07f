"""Commands that start a system on this machine: `up`, `down`, `check`, `play`.

`up` writes a script for the puppetmaster, and keeps that running: there is one way to start nodes.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import webbrowser
from collections.abc import Iterator
from contextlib import suppress
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, flock
from pathlib import Path
from threading import Thread
from typing import IO

import click

from dida.cli.connection import FOLDER, STATE
from dida.errors import DidaError, UserError
from dida.security.files import write

TWISTD = "from twisted.scripts.twistd import run; run()"
START = 60.0
"""Time-out for a system to start, in seconds."""
END = 45.0
"""Time-out for it to end, in seconds: longer than a node may take."""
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


def _running(folder: Path) -> int | None:
    """Return the process whose system runs in a folder, or starts or ends there; None if there is none.

    0: one begins this moment.
    """
    try:
        with (folder / "lock").open() as lock:
            flock(lock, LOCK_SH | LOCK_NB)
    except FileNotFoundError:
        return None
    except BlockingIOError:
        return int((folder / "lock").read_text() or 0)
    return None


def _lock(folder: Path) -> IO[str]:
    """Claim a folder for one system, from before it starts until it has ended."""
    folder.mkdir(exist_ok=True)
    lock = (folder / "lock").open("a")
    try:
        flock(lock, LOCK_EX | LOCK_NB)
    except BlockingIOError:
        raise UserError("a system is running here already: dida down ends it") from None
    lock.truncate(0)
    (folder / STATE).unlink(missing_ok=True)  # of one that was killed
    return lock


@click.command()
@click.argument("script", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--storage-nodes", type=click.IntRange(1, 99), default=3, help="number of storage nodes (default 3)")
@click.option("--worker-nodes", type=click.IntRange(1, 99), default=2, help="number of workers (default 2)")
@click.option("--operators", type=click.Path(exists=True, file_okay=False), help="folder of operator files")
@click.option("--data", type=click.Path(file_okay=False), help="folder for what shall survive a restart")
@click.option("--ports", type=click.IntRange(1024, 65_000), help="first port (default: 5001, 4001, 2000 and on)")
@click.option("--http", type=click.IntRange(1, 65_535), help="port of the gateway (default: 8080 and on)")
@click.option("--tls", is_flag=True, help="certificates for all nodes, and TLS between them")
@click.option("--open", "browser", is_flag=True, help="open the page in the browser when all nodes are ready")
@click.option("--detach", is_flag=True, help="return when all nodes are ready; dida down ends them")
def up(
    script: Path | None,
    storage_nodes: int,
    worker_nodes: int,
    operators: str | None,
    data: str | None,
    ports: int | None,
    http: int | None,
    tls: bool,
    browser: bool,
    detach: bool,
) -> None:
    """Start a whole system on this machine; Ctrl-C ends it.

    SCRIPT is played when the nodes are ready. State and logs are in the folder .dida.
    """
    folder = Path(FOLDER).absolute()
    lock = _lock(folder)
    if detach:
        _go_on_in_background(folder)
    print(os.getpid(), file=lock, flush=True)  # for dida down
    free = _Ports(ports)
    storage = [f"localhost:{free.take('storage')}" for _ in range(storage_nodes)]
    lines = [f"storage s{number} {url} 0" for number, url in enumerate(storage, 1)]
    lines += [f"worker w{number} localhost:{free.take('worker')} 0" for number in range(1, worker_nodes + 1)]
    scheduler = f"localhost:{free.take('scheduler')}"
    lines.append(f"scheduler sc1 {scheduler}")
    if http and not _is_free(http):
        raise UserError(f"port {http} is in use, or may not be used: choose another --http")
    gateway = http or free.take("http")
    lines.append(f"http g1 localhost:{gateway}")
    if free.taken:
        click.echo(f"ports    in use: {' '.join(map(str, free.taken))}; the next ones are taken")
    words = ["--stay", "--metrics", "0", "--logs", str(folder / "logs"), "--deadline", str(START)]
    words += ["--operators", operators] if operators else []
    words += ["--data", data] if data else []
    words += [f"--first={line}" for line in lines]
    certificate = _certificates(folder / "tls", lines) if tls else None
    early: list[int] = []
    for number in ENDING:  # while the process is being made nobody could end it
        signal.signal(number, lambda number, frame: early.append(number))
    process = subprocess.Popen(  # noqa: S603
        [sys.executable, "-c", TWISTD, "-n", "puppetmaster", *words],
        stdin=script.open("rb") if script is not None else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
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
        scheme = "https" if tls else "http"
        state = {"pid": os.getpid(), "urls": [scheduler, *storage, *pcs], "http": f"{scheme}://localhost:{gateway}"}
        if certificate is not None:
            state["tls"] = str(certificate)
        _say_next(operators, gateway, certificate)
        write(folder / STATE, json.dumps(state).encode())
        if browser:
            webbrowser.open(str(state["http"]))
        for line in process.stdout:
            click.echo(line, nl=False)
        sys.exit(process.wait())  # the script has a line quit, or the puppetmaster was ended
    finally:
        _end(process, folder)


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
    click.echo(log.read_text().replace("Ctrl-C ends the system.", "dida down ends the system."), nl=False)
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
    click.echo(f"The page: http{'s' if certificate is not None else ''}://localhost:{gateway}")
    click.echo("Ctrl-C ends the system.")


def _end(process: subprocess.Popen[str], folder: Path) -> None:
    """End the puppetmaster, which ends its nodes."""
    (folder / STATE).unlink(missing_ok=True)
    assert process.stdout is not None
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        Thread(target=_pass_on, args=(process.stdout,), daemon=True).start()
        try:
            process.wait(END)
        except subprocess.TimeoutExpired:
            process.kill()


def _pass_on(output: IO[str]) -> None:
    for line in _lines(output):
        click.echo(line, nl=False)


def _lines(output: IO[str]) -> Iterator[str]:
    try:
        yield from output
    except ValueError:  # it is closed
        return


@click.command()
def down() -> None:
    """End the system that `dida up --detach` has started in this folder."""
    folder = Path(FOLDER).absolute()
    if (pid := _running(folder)) is None:
        raise UserError("no system of dida up runs in this folder")
    from dida.protocols.clock import monotonic, sleep

    told, give_up = False, monotonic() + END
    while monotonic() < give_up:
        if pid and not told:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
            told = True
        sleep(0.05)  # another session's process can't be waited for
        if (pid := _running(folder)) is None:
            click.echo("stopped")
            return
    raise DidaError("unavailable", f"process {pid} has not ended after {END:g} s")


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
def check(file: Path) -> None:
    """Report the errors in a script, an application file, or a file of operators; start nothing."""
    from dida.console.application import Application

    if file.suffix == ".py":
        from dida.worker.loading import operators_in

        click.echo(f"{file}: ok, {' '.join(operators_in(file)) or 'no class with a method process_record'}")
        return

    content = file.read_bytes()
    if content.lstrip().startswith(b"operator "):
        names = Application.parse(content, str(file)).operators
        click.echo(f"{file}: ok, {' '.join(names)}")
        return
    _become_puppetmaster(file, "--check")


@click.command()
@click.argument("script", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--keep", is_flag=True, help="leave the nodes running at the end")
def play(script: Path, keep: bool) -> None:
    """Play a script of the puppetmaster, and stop the nodes that it has started."""
    _become_puppetmaster(script, *(["--keep"] if keep else []))


def _become_puppetmaster(script: Path, *words: str) -> None:
    with script.open("rb") as file:
        os.dup2(file.fileno(), 0)
    os.execv(sys.executable, [sys.executable, "-c", TWISTD, "-n", "puppetmaster", *words])  # noqa: S606
