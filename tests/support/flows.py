"""Operators for tests of flows. Each appends to the record `log`, so a test sees what ran, and in which order."""

import dida


def append(ctx, text):
    ctx.state.update("log", list, lambda log: [*log, text], default=[])


def log(client):
    return client.state.get("log", list, default=[])


@dida.operator
def do(ctx, what: str) -> str:
    """Fails while the record `broken` names it."""
    if what in ctx.state.get("broken", list, default=[]):
        raise ValueError(f"{what} is broken")
    append(ctx, what)
    return what


@dida.operator
def undo(ctx, what: str) -> str:
    return do(ctx, f"-{what}")


@dida.operator
def echo(text: str) -> str:
    return text


def reason(run):
    outcome = run.outcome()
    assert outcome.state == "failed", outcome.output
    return outcome.reason
