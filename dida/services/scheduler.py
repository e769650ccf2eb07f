"""The scheduler as a service: `twistd -n dida-scheduler`."""

from __future__ import annotations

import os
import secrets
import string
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from twisted.python import usage

from dida.base.addresses import NodeAddress, StorageAddress
from dida.base.file_modes import GROUP_DIRECTORY
from dida.blobs.files import LAST_STORE, check_same_store
from dida.errors import DidaError, plain
from dida.machine.project.files import StateFolder
from dida.protocols.connections import tls
from dida.protocols.wire.settings import parse_duration
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import POLICIES
from dida.scheduler.server.blobs import GRACE
from dida.scheduler.server.node import SchedulerNode
from dida.scheduler.server.overflow import DEFAULT_OVERFLOW_MIB
from dida.services.node import NodeOptions, NodeService, check_distinct, default_reactor, number
from dida.services.node_setup.ports import fail
from dida.services.node_setup.servers import following_roster, following_servers
from dida.services.node_setup.traces import tracing

if TYPE_CHECKING:
    from dida.scheduler.archive.history import Archive
    from dida.scheduler.server.keeping import Keeping

RUN_ID_SUFFIX_LENGTH = 6
"""The length of the random name that identifies a scheduler process. There are 62 ** 6 such names.

The name ends the ids of runs that are not durable and have no id from their client.
"""


_CHOICE = " or ".join(", ".join(POLICIES).rsplit(", ", 1))


def _policy_name(name: str) -> str:
    if name not in POLICIES:
        raise ValueError(f"invalid policy {name!r}: choose {_CHOICE}")
    return name


def _grace(text: str) -> float:
    try:
        if (seconds := parse_duration(text, "duration")) >= 1:
            return seconds
    except DidaError:
        pass
    raise ValueError(f"invalid duration {text!r}: give at least one second, as in 90, 10m or 2d")


class Options(NodeOptions):
    """The options of a scheduler."""

    command = "dida-scheduler"
    paths = ("data", "blobs")
    synopsis = "--id sc1 --url http://localhost:2000 [options]"
    optFlags = [
        ["local", None, "for dida up --local: declared schedules start paused, and no other outbox is adopted"],
        ["failover", None, "elect a leader among the schedulers at once, not at the first durable run"],
    ]
    optParameters = [
        ["policy", None, "least-active", f"policy that chooses the next worker: {_CHOICE}", _policy_name],
        [
            "run-deadline",
            None,
            120.0,
            "default deadline of a run, in s; waits for a thread and steps with a timeout or retries do not count",
            number(0.1, 86_400, "seconds", float),
        ],
        ["keep-runs", None, 10_000, "number of runs that are kept in memory", number(1, 10_000_000, "runs")],
        ["max-backlog", None, 1_000_000, "number of unfinished durable runs", number(1, 100_000_000, "runs")],
        ["data", None, None, "directory for persistent runs; default: memory only"],
        [
            "history-days",
            None,
            30.0,
            "age of the oldest archived run, in days; 0: no archive",
            number(0, 36_500, "days", float),
        ],
        ["history-size", None, 2048, "size of the archive of ended runs, in MiB", number(1, 2**30, "MiB")],
        ["blobs", None, None, "where large values go: a directory that all workers see, or s3://BUCKET/PREFIX"],
        ["blob-grace", None, GRACE, "how long a blob outlasts its last use, in s or as in 2d", _grace],
        [
            "overflow-size",
            None,
            DEFAULT_OVERFLOW_MIB,
            "room for results in the blob store, in MiB",
            number(0, 2**30, "MiB"),
        ],
        ["start-deadline", None, 30.0, "timeout for a worker to start, in s", number(0, 86_400, "seconds", float)],
    ]

    def __init__(self) -> None:
        super().__init__()
        self.workers: list[NodeAddress] = []
        self.storage: list[StorageAddress] = []

    def opt_worker(self, text: str) -> None:
        """ID=URL of a worker; repeatable"""
        worker = NodeAddress.parse(text)
        for each in self.workers:
            if each.id == worker.id or each.address == worker.address:
                raise usage.UsageError(f"--worker {text}: {each} has that id or URL already")
        self.workers.append(worker)

    def opt_storage(self, text: str) -> None:
        """R=ID@URL of a storage node; repeatable"""
        self.storage.append(StorageAddress.parse(text))

    def postOptions(self) -> None:
        super().postOptions()
        check_distinct(self.storage)
        if self["data"] == "":
            raise usage.UsageError("--data names no folder")
        self["policy"] = POLICIES[self["policy"]]


def makeService(options: Options, reactor: Any = None) -> NodeService:
    """Create the scheduler's service from its options, and bind its port."""
    reactor = default_reactor(reactor, options)
    executions = Executions(
        options["policy"](),
        suffix="".join(secrets.choice(string.ascii_letters + string.digits) for _ in range(RUN_ID_SUFFIX_LENGTH)),
        deadline=float(options["run-deadline"]),
        keep=int(options["keep-runs"]),
    )
    if options["blobs"]:
        executions.catalog.blobs = _blob_store(options)
    node = SchedulerNode(
        reactor,
        NodeAddress(options["id"], options.address),
        executions,
        workers=options.workers,
        storage=options.storage,
        start_deadline=float(options["start-deadline"]),
        max_line=int(options["max-line"]),
        debug=bool(options["debug"]),
        keeping=_keeping(options, executions, reactor) if options["data"] is not None else None,
        on_end=tracing(options["id"], reactor),
        max_backlog=int(options["max-backlog"]),
        failover=bool(options["failover"]),
        archive=_archive(options) if options["data"] is not None and options["history-days"] else None,
        blob_grace=options["blob-grace"],
        overflow_size=int(options["overflow-size"]),
        data=options["data"],
        project=options["project"],
    )
    node.election.environment.is_local = bool(options["local"])
    if options["project"]:
        marker = StateFolder.of_project(Path(options["project"])).unapplied
        node.election.environment.awaits_tables = partial(os.path.exists, marker)
    if (tokens := tls.tokens()) is not None:
        node.election.environment.has_worker_token = tokens.has_worker_token
    if options["blobs"] and options["data"]:
        with suppress(OSError):  # a full disk is reported elsewhere
            from dida.protocols.security.files import replace_file  # not every node needs that package

            replace_file(Path(options["data"], LAST_STORE), os.fsencode(os.path.abspath(options["blobs"])), 0o600)
    service = following_servers(NodeService(node, options, reactor), reactor, node.follow_servers)
    return following_roster(service, reactor, node.election.on_servers)


def _archive(options: Options) -> Archive:
    from dida.scheduler.archive.history import Archive

    return Archive(Path(options["data"]).resolve(), options["history-days"] * 86_400, options["history-size"] * 2**20)


def _blob_store(options: Options) -> str:
    from dida.blobs.store import prepare
    from dida.machine.project.config import looks_like_no_directory

    place = options["blobs"]
    if looks_like_no_directory(place) and not ("://" in place or os.path.isabs(place) or os.path.isdir(place)):
        fail(options.command, "--blobs: write a directory or s3://BUCKET/PREFIX, without variables")
    try:
        if options["data"]:
            check_same_store(options["data"], place)
        if "://" in place:
            return prepare(place)
        options.provide("blobs", GROUP_DIRECTORY, is_required=False)
        return prepare(os.path.abspath(place))
    except DidaError as problem:
        fail(options.command, f"--blobs: {plain(problem)}")


def _keeping(options: Options, executions: Executions, reactor: Any) -> Keeping:
    """Load the runs saved in `--data` into `runs`, and return the object that saves runs there."""
    from dida.scheduler.server.keeping import open_folder  # a scheduler without --data starts without SQLite

    with options.opening("data"):
        return open_folder(options["data"], options["id"], executions, reactor)
