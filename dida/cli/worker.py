"""`dida worker`: one worker in the foreground, for a container."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import click

from dida.base.records import label_problem
from dida.errors import UserError

COUNT = click.IntRange(1, 1000)
PORT = click.IntRange(1, 65_535)


@click.command()
@click.option("--label", "labels", multiple=True, help="label of this worker, such as gpu; repeatable")
@click.option(
    "--queues",
    "-Q",
    multiple=True,
    metavar="NAMES",
    envvar="DIDA_QUEUES",
    help="take only the runs of these queues, such as checkout,mail  [env: DIDA_QUEUES]",
)
@click.option("--processes", type=COUNT, help="size of the pool (default: worker_concurrency, or the CPU quota)")
@click.option("--threads", type=COUNT, help="threads for synchronous operators (default 32)")
@click.option(
    "--log-format",
    type=click.Choice(("text", "json")),
    envvar="DIDA_LOG_FORMAT",
    help="format of the output (default: text)  [env: DIDA_LOG_FORMAT]",
)
@click.option("--port", type=PORT, help="port for the cluster's calls (default: the first free one from 4001)")
@click.option("--probe-port", type=PORT, help="port of /healthz and /readyz (default: the first free one from 8081)")
def worker(
    labels: tuple[str, ...],
    queues: tuple[str, ...],
    processes: int | None,
    threads: int | None,
    log_format: str | None,
    port: int | None,
    probe_port: int | None,
) -> None:
    """Run one worker in the foreground, as in a container.

    It runs the [app] of the dida.toml in this directory. DIDA_URL names the servers, and DIDA_TOKEN or DIDA_TOKEN_FILE
    has a worker token. The servers call the worker back, so they need a private network with it. DIDA_HOST overrides
    its address.

    On SIGTERM it finishes its tasks, and exits with 0.
    """
    _handle_early_signals()

    from dida.machine.project.locate import locate
    from dida.protocols.security.client import TOKEN, require_tls
    from dida.protocols.security.variables import secret_from
    from dida.protocols.wire.cluster import parse_host_name
    from dida.protocols.wire.reservation import parse_queues

    require_tls()
    for label in filter(None, labels):
        if problem := label_problem(label):
            raise UserError(f"--label: {problem}")
    try:
        reserved = [name for text in queues if text for name in parse_queues(text.rstrip(","))]
    except UserError as problem:
        raise UserError(f"--queues: {problem}") from None
    if not os.environ.get("DIDA_URL"):
        raise UserError("DIDA_URL is not set: name the servers, as in DIDA_URL=a,b,c")
    if not (token := secret_from(TOKEN).strip()):
        raise UserError(f"{TOKEN} is not set: give it the worker token from dida secrets or dida token new worker NAME")
    if host := os.environ.get("DIDA_HOST", ""):
        host = parse_host_name(host, "DIDA_HOST")

    from dida.supervisor.foreground.running import run
    from dida.supervisor.foreground.settings import WorkerSettings

    flags = {
        "label": list(filter(None, labels)) if labels else None,
        "queues": reserved if queues else None,
        "processes": processes,
        "threads": threads,
        "log-format": log_format,
    }
    settings = WorkerSettings(Path.cwd(), {name: value for name, value in flags.items() if value is not None})
    run(settings, locate([], None).urls, token, host, port, probe_port)


def _handle_early_signals() -> None:
    """Make SIGTERM exit at once with status 0 during startup, when there are no tasks to finish yet."""

    def end(number: int, frame: object) -> None:
        signal.signal(number, signal.SIG_IGN)
        sys.exit(0)

    signal.signal(signal.SIGTERM, end)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGTERM, signal.SIGINT))  # a restart has blocked them
