"""`dida restart`: replaces this machine's nodes one at a time, with the settings that `dida.toml` has now."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from dida.cli.output import CONSOLE, report
from dida.machine.project.files import FOLDER


@click.command()
@click.argument("what", metavar="[NODE | workers | all]", default="all")
@click.option("--no-check", is_flag=True, help="do not try to import the application first")
def restart(what: str, no_check: bool = False) -> None:
    """Restart nodes one at a time, with the current dida.toml.

    It acts on this machine's nodes, and waits for each. Nodes that are dead or new are started first.
    """
    from dida.supervisor import restarting

    restarting.restart(Path(FOLDER).absolute(), what, CONSOLE, _postponing_signals, check=not no_check)


@contextmanager
def _postponing_signals(notice: str) -> Iterator[None]:
    """Defer termination signals until the block is done, and print `notice` when one arrives.

    A second Ctrl-C takes effect at once.
    """
    from dida.supervisor.running import STOP_SIGNALS

    received: list[int] = []

    def postpone(number: int, frame: object) -> None:
        if received and number == signal.SIGINT:
            raise KeyboardInterrupt
        received.append(number)
        report(notice, error=True)

    handlers = {
        each: signal.signal(each, postpone) for each in STOP_SIGNALS if signal.getsignal(each) != signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if received:
        signal.raise_signal(received[0])
