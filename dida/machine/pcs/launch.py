"""Launches a child process: `python -m dida.machine.pcs.launch …` runs `twistd -n …` in a new session.

So Ctrl-C on the parent's terminal does not reach the child, twistd need not be on the path, and output and errors keep
their order in one file. With `--output=FILE` that file is FILE, the node's log (see `dida.services.daemon.logs`).
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Sequence
from importlib import import_module
from urllib.parse import quote

from dida.base.addresses import Address, NodeAddress, StorageAddress, node_id
from dida.errors import BadRequest, UserError
from dida.machine.pcs.messages import ROLES, Start
from dida.protocols.connections.optional_tls import import_twisted_lightly
from dida.protocols.wire.settings import parse_duration

OUTPUT = "--output="


def command_line(*words: str, output: str | None = None) -> list[str]:
    """Return the command line of a child process, its executable first."""
    to = [] if output is None else [OUTPUT + output]
    return [sys.executable, "-m", "dida.machine.pcs.launch", *to, *words]


def runs_users_code(words: Sequence[str]) -> bool:
    """Return True if a node with this command line may run users' code in its own process.

    That is a worker without `--app`, which may load a folder of operators.
    """
    return "dida-worker" in words and not any(word.startswith("--app=") for word in words)


def main(words: Sequence[str]) -> None:
    """Run twistd in this process. Garbage collection is off during the imports, which saves a tenth of the time."""
    gc.disable()  # dida.services.daemon.own_process enables it
    for number in (signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda number, frame: None)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if not runs_users_code(words):
        import_twisted_lightly("twisted.scripts.twistd")
    from twisted.scripts.twistd import run

    import_module("dida.protocols.connections.endpoints")  # before twistd loads Twisted's own plugins, which need them
    os.setsid()
    os.dup2(1, 2)
    twistd = ["twistd", "-n", "--pidfile="]
    if words[0].startswith(OUTPUT):
        twistd.append(f"--logfile={words[0].removeprefix(OUTPUT)}")
        words = words[1:]
    sys.argv = [*twistd, *words]
    run()


if __name__ == "__main__":
    main(sys.argv[1:])


def node_arguments(
    request: Start,
    operators: str | None,
    drain: float | None = None,
    data: str | None = None,
    pcs: Address | None = None,
    shared: Sequence[str] = (),
) -> list[str]:
    """Return the command line of the node that `request` describes. Raises BadRequest if it is invalid.

    `data` is the parent of the nodes' data folders. `pcs` is this PCS's address, through which a gateway finds the
    system. `shared` has the options for all nodes.
    """
    if request.role not in ROLES:
        raise BadRequest(f"invalid role {request.role!r}: write one of {', '.join(ROLES)}")
    try:
        words = [f"dida-{request.role}", f"--id={node_id(request.id)}", f"--url=http://{Address.parse(request.url)}"]
        if request.role in ("storage", "worker"):
            words.append(f"--gossip-delay={request.gossip_delay}")
            if drain is not None:
                words.append(f"--drain={drain:g}")
        if request.role == "storage":
            words.append(f"--replica={number_of(request)}")
        if request.role in ("storage", "scheduler") and data is not None:
            words.append(f"--data={data_folder(data, request.id)}")
        if request.role == "worker" and operators is not None:
            words.append(f"--operators={operators}")
        if request.role != "worker":
            words += [f"--storage={StorageAddress.parse(member)}" for member in request.storage]
        if request.role == "scheduler":
            words += [f"--worker={NodeAddress.parse(member)}" for member in request.worker]
        if request.role == "http" and pcs is not None:
            words.append(f"--pcs={pcs}")
    except UserError as problem:
        raise BadRequest(str(problem)) from None
    return [*words, *shared]


def node_option(text: str) -> tuple[str, str]:
    """Parse `ROLE.NAME[=VALUE]` into the role and the node's command-line argument."""
    role, _, option = text.partition(".")
    if role not in ROLES or not option:
        raise UserError(f"invalid node option {text!r}: write ROLE.NAME=VALUE, as in worker.threads=64")
    name, _, value = option.partition("=")
    if name == "drain" and not value.replace(".", "", 1).isdecimal():  # the PCS reads this one too
        try:
            return role, f"--drain={parse_duration(value, name):g}"
        except BadRequest:
            raise UserError(
                f"invalid node option {text!r}: expected a number of seconds, or a text such as 5m"
            ) from None
    return role, f"--{option}"


def data_folder(data: str, id: str) -> str:
    """Return the data folder of a node."""
    return os.path.join(data, quote(id, safe=" ")[:100])


def number_of(request: Start) -> int:
    """Return `request.replica`. If that is 0 for a storage node, derive its replica number from `request.storage`.

    Raises UserError if it finds an invalid address there.
    """
    if request.replica or request.role != "storage":
        return request.replica
    members = [StorageAddress.parse(member) for member in request.storage]
    own = next((member.replica for member in members if member.id == request.id), 0)
    return own or 1 + max((member.replica for member in members), default=0)
