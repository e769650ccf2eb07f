"""Makes this process a worker: it sets up the log, the probes and a temporary directory, and runs the reactor."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

from twisted.logger import Logger, globalLogBeginner

from dida.base.addresses import is_loopback
from dida.client.admin.worker_certificate import WorkerCertificate
from dida.errors import UserError
from dida.process.shortage import raise_descriptor_limit
from dida.services.daemon.own_process import shared_reactor
from dida.services.daemon.signals import STOP_SIGNALS
from dida.supervisor.foreground.network import listen
from dida.supervisor.foreground.output import Output
from dida.supervisor.foreground.probes import Probes
from dida.supervisor.foreground.process import WorkerProcess
from dida.supervisor.foreground.settings import WorkerSettings
from dida.worker.runner.code.temporary import locked_folder, remove

PROBE_PORT = 8081

_log = Logger("dida.foreground.running")


def run(
    settings: WorkerSettings, urls: Sequence[str], token: str, host: str, port: int | None, probe_port: int | None
) -> None:
    """Run a worker until it has drained. Raises DidaError if it cannot work."""
    environment = dict(os.environ)
    raise_descriptor_limit()
    output = Output(is_json=settings.table.get("log-format") == "json")
    globalLogBeginner.beginLoggingTo([output], redirectStandardIO=False)
    reactor = shared_reactor()
    with _temporary_directory() as folder:
        certificate = WorkerCertificate(Path(folder), urls, token, host)
        worker = WorkerProcess(reactor, settings, certificate, Path(folder), port, output)
        with listen(host if is_loopback(host) else "", probe_port, PROBE_PORT, "--probe-port") as probes:
            reactor.adoptStreamPort(probes.fileno(), probes.family, Probes(reactor, worker.obstacle))
            _log.info("/healthz and /readyz are on port {port}", port=probes.getsockname()[1])
        reactor.callWhenRunning(worker.start)
        reactor.run()
        for number in STOP_SIGNALS:  # Python would restore the fatal default while it exits
            signal.signal(number, (lambda number, frame: sys.exit(0)) if worker.must_restart else signal.SIG_IGN)
        certificate.stop()
    if worker.error is None and not worker.must_restart:
        _log.info("stopped")
    output.flush()
    if worker.error is not None:
        raise worker.error
    if worker.must_restart:
        _restart(environment | {"DIDA_URL": os.environ["DIDA_URL"]})


@contextmanager
def _temporary_directory() -> Iterator[str]:
    try:
        folder = locked_folder()
    except OSError:
        raise UserError("there is no writable temporary directory: mount one at /tmp, or set TMPDIR") from None
    try:
        yield folder
    finally:
        remove(folder)  # a restart runs no exit handlers


def _restart(environment: dict[str, str]) -> NoReturn:
    """Replace this process with a new run of the same command.

    The stop signals are blocked first, so they stay pending until the new command unblocks them.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass  # the new reactor will not know the old runners
    os.execve(sys.executable, [sys.executable, "-P", "-m", "dida.cli.main", *sys.argv[1:]], environment)  # noqa: S606
