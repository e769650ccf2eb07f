"""Compares the commands of a replay with those that a flow's history has recorded."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import mmh3
from msgspec import Raw, json

from dida.protocols.wire.flows import SHOWN_INPUT_CHARACTERS, Command
from dida.protocols.wire.hidden_errors import HIDDEN
from dida.protocols.wire.rejections import without_value
from dida.scheduler.ledger.store.rows import RecordedCommand

IsHidden = Callable[[str, str], bool]
"""A function that tells whether a call's arguments must be hidden, given the call's name and run id."""

_read_object = json.Decoder(dict[str, Raw]).decode


def digest(text: str) -> str:
    """Return a short text as it is, and a long one as its beginning and a hash."""
    return (
        text
        if len(text) <= SHOWN_INPUT_CHARACTERS
        else f"{text[:SHOWN_INPUT_CHARACTERS]}… {mmh3.hash64(text, signed=False)[0]:x}"
    )


def spellings(call: Command) -> Iterator[str]:
    """Yield each digest under which a call's arguments may be in the history.

    There can be several, because the function may have gained parameters since the call was recorded.
    """
    yield digest(call.value)
    if call.call and call.call.form == "named" and call.value:
        arguments = [str(each, "utf-8") for each in _read_object(call.value).values()]
        if len(arguments) < 2:
            yield digest(text := "".join(arguments))
            yield digest(json.decode(text) if text.startswith('"') else text)


def difference(
    recorded: RecordedCommand, command: Command | None, is_hidden: IsHidden = lambda name, run: False
) -> str:
    """Return how a replayed command differs from the recorded one; empty if it does not."""
    if command and (recorded.kind, recorded.name, recorded.target) == (command.kind, command.name, command.target):
        same = (
            recorded.value in spellings(command)
            if command.kind in ("call", "owe")
            else bool(recorded.value) == bool(command.value)
        )
        if same:
            return ""
    hides_input = _is_call(recorded) and (not recorded.run or is_hidden(recorded.name, recorded.run))
    before = _describe_command(recorded, HIDDEN if hides_input else recorded.value)
    if command is None:
        return f"the history has {before}, but the code now waits before that"
    value = command.value if command.kind == "raise" else digest(command.value)
    if _is_call(command) and is_hidden(command.name, ""):
        value = HIDDEN
    return f"the history has {before}, but the code now has {_describe_command(command, value)}"


def _is_call(it: RecordedCommand | Command) -> bool:
    return it.kind in ("call", "owe")


def _describe_command(it: RecordedCommand | Command, value: str) -> str:
    texts = {
        "call": f"a call of {it.name}({value})",
        "owe": f"the compensation {it.name}({value})",
        "wait": f"a wait for {'request' if it.request else 'signal'} {it.name}" if it.name else "a sleep",
        "take": f"a rejected signal ({without_value(value)})" if value else "a received signal",
        "raise": value,
    }
    return texts.get(it.kind, f"the cancellation of command {it.target}" if it.target >= 0 else f"a {it.kind}")
