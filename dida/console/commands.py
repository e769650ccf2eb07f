"""The puppetmaster's commands as values: one class per command, made from the words of one line.

A class names its usage line and a help text. What a command does is not here: see `dida.puppetmaster.commands`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from difflib import get_close_matches
from functools import partial
from typing import Any, ClassVar

import attrs
from attrs import frozen

from dida.addresses import Address
from dida.console import fields
from dida.console.commits import NewTransaction, parse_transaction
from dida.errors import UserError, shown
from dida.versions import Version


@frozen
class Command:
    """One command. The words of `usage` are the fields, in the same order; a last one with `…` takes all the rest."""

    usage: ClassVar[str] = ""
    about: ClassVar[str] = ""


@frozen
class NodeCommand(Command):
    """A command that starts a node."""

    role: ClassVar[str] = ""
    id: str
    address: Address


@frozen
class SchedulerCommand(NodeCommand):
    usage: ClassVar[str] = "scheduler ID URL"
    about: ClassVar[str] = "start the scheduler"
    role: ClassVar[str] = "scheduler"
    mode: str = ""
    """`standby` allows it beside another scheduler. Scripts in the wild have a number here, which is ignored."""


@frozen
class StorageCommand(NodeCommand):
    usage: ClassVar[str] = "storage ID URL [GOSSIP_DELAY]"
    about: ClassVar[str] = "start a storage node; the delay is in milliseconds"
    role: ClassVar[str] = "storage"
    gossip_delay: int = 0


@frozen
class WorkerCommand(NodeCommand):
    usage: ClassVar[str] = "worker ID URL [GOSSIP_DELAY]"
    about: ClassVar[str] = "start a worker; the delay is in milliseconds"
    role: ClassVar[str] = "worker"
    gossip_delay: int = 0


@frozen
class HttpCommand(NodeCommand):
    usage: ClassVar[str] = "http ID URL"
    about: ClassVar[str] = "start a gateway: runs and records over HTTP"
    role: ClassVar[str] = "http"


@frozen
class ClientCommand(Command):
    usage: ClassVar[str] = "client INPUT APP_FILE"
    about: ClassVar[str] = "run an application"
    input: str
    file: str


@frozen
class RunCommand(Command):
    usage: ClassVar[str] = "run INPUT OPERATOR…"
    about: ClassVar[str] = "run these operators one after the other, without an application file"
    input: str
    operators: tuple[str, ...]


@frozen
class MapCommand(Command):
    usage: ClassVar[str] = "map APP_FILE FILE_OF_INPUTS"
    about: ClassVar[str] = "run an application once per line of a file"
    file: str
    inputs: str


@frozen
class ShowCommand(Command):
    usage: ClassVar[str] = "show RUN"
    about: ClassVar[str] = "report the steps of a run: workers, times, records read and written"
    run: str


@frozen
class CancelCommand(Command):
    usage: ClassVar[str] = "cancel RUN"
    about: ClassVar[str] = "cancel a run; its writes remain"
    run: str


@frozen
class PopulateCommand(Command):
    usage: ClassVar[str] = "populate DATA_FILE [--csv]"
    about: ClassVar[str] = "write each key,value line of a file into the storage"
    file: str
    form: str = ""


@frozen
class StatusCommand(Command):
    usage: ClassVar[str] = "status [--json]"
    about: ClassVar[str] = "show the state of every node"
    json: bool = False


@frozen
class ListServerCommand(Command):
    usage: ClassVar[str] = "listServer ID [--json]"
    about: ClassVar[str] = "list the records of one storage node"
    id: str
    json: bool = False


@frozen
class ListGlobalCommand(Command):
    usage: ClassVar[str] = "listGlobal [--json]"
    about: ClassVar[str] = "list the records of the whole system"
    json: bool = False


@frozen
class ListRunsCommand(Command):
    usage: ClassVar[str] = "runs [--json]"
    about: ClassVar[str] = "list the runs that the scheduler knows, newest first"
    json: bool = False


@frozen
class ReadCommand(Command):
    usage: ClassVar[str] = "read KEY [VERSION]"
    about: ClassVar[str] = "show a record: its newest version, or VERSION"
    key: str
    version: Version | None = None


@frozen
class WriteCommand(Command):
    usage: ClassVar[str] = "write KEY VALUE"
    about: ClassVar[str] = "write a new version of a record"
    key: str
    value: str


@frozen
class UpdateIfCommand(Command):
    usage: ClassVar[str] = "updateif KEY OLD NEW"
    about: ClassVar[str] = "write NEW if the record's value is OLD"
    key: str
    old: str
    new: str


@frozen
class ReplaceCommand(Command):
    usage: ClassVar[str] = "replace KEY VERSION NEW"
    about: ClassVar[str] = "write NEW if VERSION is the record's newest version"
    key: str
    version: Version
    new: str


@frozen
class CreateCommand(Command):
    usage: ClassVar[str] = "create KEY VALUE"
    about: ClassVar[str] = "write a record unless it exists"
    key: str
    value: str


@frozen
class DeleteCommand(Command):
    usage: ClassVar[str] = "delete KEY [VERSION]"
    about: ClassVar[str] = "delete a record; with VERSION, only if that is the newest"
    key: str
    version: Version | None = None


@frozen
class CommitCommand(Command):
    usage: ClassVar[str] = "commit JSON"
    about: ClassVar[str] = "change several records atomically if all version checks hold"
    transaction: NewTransaction


@frozen
class VersionsCommand(Command):
    usage: ClassVar[str] = "versions KEY"
    about: ClassVar[str] = "list the retained versions of a record, newest first"
    key: str


@frozen
class ListCommand(Command):
    usage: ClassVar[str] = "list [PREFIX]"
    about: ClassVar[str] = "list the records whose keys begin with PREFIX"
    prefix: str = ""


@frozen
class WatchCommand(Command):
    usage: ClassVar[str] = "watch KEY"
    about: ClassVar[str] = "print a record's changes from now on; PREFIX* watches many"
    key: str


@frozen
class UnwatchCommand(Command):
    usage: ClassVar[str] = "unwatch KEY"
    about: ClassVar[str] = "stop watching KEY"
    key: str


@frozen
class DebugCommand(Command):
    usage: ClassVar[str] = "debug"
    about: ClassVar[str] = "show the records that workers output"


@frozen
class CrashCommand(Command):
    usage: ClassVar[str] = "crash ID"
    about: ClassVar[str] = "kill a node at once, without clean-up"
    id: str


@frozen
class StopCommand(Command):
    usage: ClassVar[str] = "stop ID"
    about: ClassVar[str] = "shut a node down gracefully"
    id: str


@frozen
class PauseCommand(Command):
    usage: ClassVar[str] = "pause ID"
    about: ClassVar[str] = "stop a node's process (SIGSTOP) until resume"
    id: str


@frozen
class ResumeCommand(Command):
    usage: ClassVar[str] = "resume ID"
    about: ClassVar[str] = "continue a paused node (SIGCONT)"
    id: str


@frozen
class SlowCommand(Command):
    usage: ClassVar[str] = "slow ID MS"
    about: ClassVar[str] = "set a node's gossip delay, in milliseconds"
    id: str
    milliseconds: int


@frozen
class RestartCommand(Command):
    usage: ClassVar[str] = "restart ID [--fresh]"
    about: ClassVar[str] = "kill a node, if it runs, and start it again; --fresh: with an empty data folder"
    id: str
    fresh: bool = False


@frozen
class ExpectCommand(Command):
    usage: ClassVar[str] = "expect KEY VALUE…"
    about: ClassVar[str] = "wait until a record has a value; fails after 10 s"
    key: str
    value: str


@frozen
class ExpectRunCommand(Command):
    usage: ClassVar[str] = "expect-run LAST done OUTPUT…"
    about: ClassVar[str] = "wait for a run's end; or: expect-run NUMBER failed REASON"
    which: int
    """The number of the client command, from 1; 0: the last one before this."""
    state: str
    text: str = ""
    """The output, or a part of the reason; empty: whatever."""


@frozen
class WaitCommand(Command):
    usage: ClassVar[str] = "wait MS"
    about: ClassVar[str] = "sleep before the next command"
    milliseconds: int


@frozen
class HelpCommand(Command):
    usage: ClassVar[str] = "help [COMMAND]"
    about: ClassVar[str] = "show this list, or more about one command"
    topic: str = ""


@frozen
class QuitCommand(Command):
    usage: ClassVar[str] = "quit"
    about: ClassVar[str] = "stop the nodes started here, and end the session"


COMMANDS: tuple[type[Command], ...] = tuple(
    kind for kind in globals().values() if isinstance(kind, type) and issubclass(kind, Command) and kind.usage
)
"""The classes above, in the order in which `help` lists them."""
_PARSERS: dict[str, Callable[[str], Any]] = {
    "id": fields.node_id,
    "run": fields.node_id,
    "address": fields.address,
    "mode": fields.scheduler_mode,
    "gossip_delay": fields.milliseconds,
    "milliseconds": fields.milliseconds,
    "operators": fields.operator_names,
    "form": fields.data_format,
    "json": partial(fields.flag, "--json"),
    "fresh": partial(fields.flag, "--fresh"),
    "version": fields.version,
    "transaction": parse_transaction,
    "which": fields.client_number,
    "state": fields.outcome,
    "topic": lambda word: command_class(word).usage.split()[0],
}
"""The parser of a word, by the name of its field. Other fields are text."""
_BY_NAME = {kind.usage.split()[0].lower(): kind for kind in COMMANDS}
_ELSEWHERE = {
    "exit": "quit",
    "kill": "crash",
    "sleep": "wait",
    "load": "populate",
    "get": "read",
    "put": "write",
    "set": "write",
    "history": "versions",
}
"""What other consoles call a command."""
_IN_SHELL = (
    *("up", "check", "play", "down", "deploy", "signal", "retry", "queue", "schedule", "cas", "workers", "operators"),
    *("drain", "top", "backup", "restore", "data", "init", "completion", "ca", "token", "shell"),
    *("service", "invite", "join", "remove", "leave"),
)
"""The commands of `dida` that the console lacks."""
_ALSO = {"wait_interval": "wait"}
"""What scripts in the wild call a command."""


def _near(name: str) -> list[str]:
    """The commands that may be meant by a word that is none."""
    if name in _ELSEWHERE:
        return [_ELSEWHERE[name]]
    return [each for each in _BY_NAME if each.startswith(name)] or get_close_matches(name, _BY_NAME, n=1)


def command_class(name: str) -> type[Command]:
    """Return the class of the command with that name; UserError suggests the nearest one."""
    kind = _BY_NAME.get(_ALSO.get(name.lower(), name.lower()))
    if kind is None:
        near = " or ".join(_BY_NAME[each].usage.split()[0] for each in _near(name.lower()))
        hint = f"did you mean {near}?" if near else "help lists the commands"
        if (word := name.lower()) in _IN_SHELL:
            hint = f"use dida {word} in a shell"
            if near[:-1] == word or near == word[:-1]:  # one letter from a command of the console
                hint = f"did you mean {near}? If not, {hint}"
        raise UserError(f"unknown command {shown(name)}: {hint}")
    return kind


def command_of(name: str, words: Sequence[str]) -> Command:
    """Make the command `name` from the words after it; UserError says what to write."""
    kind = command_class(name)
    given = sorted(words, key=lambda word: word.startswith("--") and "[--" in kind.usage)  # the flag may stand anywhere
    places = attrs.fields(kind)
    if kind.usage.endswith("…") and len(given) > len(places):
        given[len(places) - 1 :] = [" ".join(given[len(places) - 1 :])]
    least = sum(a.default is attrs.NOTHING for a in places)
    if not least <= len(given) <= len(places):
        plural = "" if len(given) == 1 else "s"
        raise UserError(f"expected {kind.usage}, got {len(given)} word{plural} after {name}")
    return kind(*(_PARSERS.get(place.name, str)(word) for place, word in zip(places, given, strict=False)))
