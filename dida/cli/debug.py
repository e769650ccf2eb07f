"""`dida debug`: execute a failed step again in this terminal."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

import click

from dida.cli.connection import system, with_url
from dida.cli.output import displayed, is_terminal, warn
from dida.cli.runs import FAILED, run_named
from dida.errors import UserError

if TYPE_CHECKING:
    from dida.testing.debugging.execution import Ending

WARNING = """\
Records change only in memory, tasks are not sent, and an SQL step rolls back.
Everything else is real, including mail, HTTP, files, subprocesses and SQL outside an SQL step.
ctx.once calls its function again, and keeps the result only in memory.
Calls with ctx.idempotency_key get a fresh key, so a provider will treat them as new.
A key built from the task's id, the run's id or ctx.uuid() is the same as in the real run."""


@click.command()
@click.argument("run")
@click.option("--pdb", "post_mortem", is_flag=True, help="start the debugger at the exception")
@click.option("--yes", is_flag=True, help="do not ask before making real calls")
@with_url
def debug(run: str, post_mortem: bool, yes: bool, url: str | None) -> None:
    """Execute a failed step again in this terminal.

    It runs the code of the working tree on the original input. For a flow, it takes the failed call.
    """
    from dida.functions.resources import close_resources
    from dida.testing.debugging.execution import execute, load_operator
    from dida.testing.debugging.failed_step import find_failed_step
    from dida.testing.debugging.system import DebugSystem
    from dida.testing.debugging.terminal import escaped_output

    with system(url) as source:
        step = find_failed_step(source, run_named(source, run))
        warn(f"debugging {step.operator} of run {step.run}")
        warn(WARNING, "")
        if not yes:
            _confirm()
        if url:
            os.environ["DIDA_URL"] = url  # for dida.connect() in the step
        local = DebugSystem(source, warn)
        with local.installed(), escaped_output():
            try:
                ending = execute(step, load_operator(step.operator, warn), local, warn)
                if ending.failure is not None:
                    _show_failure(step.operator, ending, post_mortem)
                    sys.exit(FAILED)
            finally:
                close_resources()
    click.echo(displayed(ending.output))
    warn(f"{step.operator} succeeded here; the run itself is unchanged")


def _confirm() -> None:
    try:
        is_confirmed = click.confirm("Execute it?", err=True)
    except click.Abort:
        click.echo(err=True)
        if is_terminal(sys.stdin):
            raise
        is_confirmed = False
    if not is_confirmed:
        raise UserError("nothing was executed: answer y, or give --yes")


def _show_failure(operator: str, ending: Ending, post_mortem: bool) -> None:
    import pdb
    from traceback import format_exception

    from dida.functions.texts import raised
    from dida.protocols.wire.tracebacks import without_class_note
    from dida.testing.post_mortem import library_depth, user_traceback

    error = ending.error
    if error is not None and raised(error).kind == "BdbQuit":
        warn(f"{operator} was stopped in the debugger")
        return
    frames = None if error is None else user_traceback(error)
    if error is not None and frames is not None:
        warn(without_class_note("".join(format_exception(type(error), error, frames)).rstrip()), "")
    warn(f"{operator} {ending.failure}")
    if post_mortem and frames is None:
        warn("the failure is outside the application's code, so there is no frame to debug")
    elif post_mortem:
        debugger = pdb.Pdb()
        debugger.reset()
        if depth := library_depth(frames):
            debugger.cmdqueue.append(f"up {depth}")
        debugger.interaction(None, frames)
