"""The worker as a service: `twistd -n dida-worker`."""

from __future__ import annotations

import os
import socket
from math import ceil, inf
from pathlib import Path
from typing import Any

from twisted.python import usage

from dida.base.addresses import Address, NodeAddress, node_id
from dida.base.records import label_problem
from dida.base.sizes import MIB, memory_size
from dida.client.storage.sessions import KNOWN_VALUES, KnownValues
from dida.errors import UserError
from dida.machine.project.config import Project, app_config, load, resolved
from dida.machine.project.reloading import reloads_by_default
from dida.protocols.wire.app import APP, App
from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.deployments import MAX_INSTALL_TIMEOUT
from dida.protocols.wire.messages import DRAIN
from dida.protocols.wire.reservation import parse_queues
from dida.protocols.wire.stops import LONG_DRAIN
from dida.services.daemon.own_process import is_twist
from dida.services.node import (
    ContradictoryOptions,
    NodeOptions,
    NodeService,
    choice,
    default_reactor,
    drain_option,
    milliseconds,
    number,
)
from dida.services.node_setup import engines
from dida.services.node_setup.memory import cores, half_of_memory
from dida.services.node_setup.ports import fail
from dida.services.node_setup.servers import following_servers
from dida.services.node_setup.traces import node_provider
from dida.worker.hosts.group import RunnerLimits
from dida.worker.hosts.isolated import Bounds
from dida.worker.runner.code.environments import INSTALL_TIMEOUT
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.policy import DEFAULT_TIMEOUT, MAX_TIMEOUT
from dida.worker.runner.printing import Streams
from dida.worker.runner.process.sandbox import check
from dida.worker.runner.process.table import resident_memory
from dida.worker.server.build import build_of
from dida.worker.server.execution import Operators
from dida.worker.server.node import WorkerNode
from dida.worker.server.own_app import AppOrigin

SANDBOXES = ("none", "landlock", "bwrap")


def runner_memory(text: str) -> int:
    """Parse `--max-runner-memory`, the size at which a child process that executes tasks is replaced.

    Raises UserError below 1 MiB, where the unit was probably forgotten. Each process would be replaced after every
    step.
    """
    size = memory_size(text)
    if size < MIB:
        raise UserError(f"{text} is less than any process takes: give it a unit, as in 512M")
    return size


def _seconds_or_inf(text: str) -> float:
    try:
        return inf if text == "inf" else number(0.001, MAX_TIMEOUT, "seconds", float)(text)
    except ValueError as problem:
        raise ValueError(f"{problem}, or inf") from None


class Options(NodeOptions):
    """The options of a worker."""

    command = "dida-worker"
    paths = ("operators", "app", "env-file")
    synopsis = "--id w1 --url http://localhost:4001 [options]"
    optParameters = [
        ["gossip-delay", None, 0, "delay before a request is forwarded, in ms", milliseconds],
        ["operators", None, None, "directory of operator files (default: ./operators, or the bundled ones)"],
        ["app", None, None, "run the [app] of this dida.toml (default: ./dida.toml, if it has one)"],
        ["setup", None, None, "with --modules: MODULE:FUNCTION to call before the imports"],
        ["django", None, None, "settings module of a Django project, whose tasks become operators"],
        ["celery", None, None, "MODULE:NAME of a Celery application, whose tasks become operators"],
        ["env-file", None, None, "with --modules: file of environment variables for the application"],
        [
            "operator-timeout",
            None,
            None,
            f"timeout for one operator, in s, or inf (default: {DEFAULT_TIMEOUT:g}, and none for tasks)",
            _seconds_or_inf,
        ],
        [
            "install-timeout",
            None,
            INSTALL_TIMEOUT,
            "timeout for installing a deployment's requirements, in s",
            number(1, MAX_INSTALL_TIMEOUT, "seconds", float),
        ],
        [
            "max-operators",
            None,
            10_000,
            "maximum unfinished steps; more go to other workers",
            number(1, 1_000_000, "operators"),
        ],
        drain_option(
            "finish its work", None, f" (default: {LONG_DRAIN:g}, but {DRAIN:g} for a step that may never end)"
        ),
        [
            "operator-memory",
            None,
            None,
            "memory limit per isolated operator, such as 512M or 2G; default: half of the memory",
            memory_size,
        ],
        [
            "operator-sandbox",
            None,
            os.environ.get("DIDA_OPERATOR_SANDBOX", "none"),
            "sandbox for isolated operators: none, landlock or bwrap (also DIDA_OPERATOR_SANDBOX)",
            choice(*SANDBOXES),
        ],
        ["threads", None, 32, "threads for synchronous operators", number(1, 1000, "threads")],
        [
            "executor-threads",
            None,
            None,
            "threads for asyncio.to_thread, which async tasks share (default: the cores plus four, at most 32)",
            number(1, 1000, "threads"),
        ],
        [
            "processes",
            None,
            None,
            'processes for isolation="pool" (default: its share of the cores, or of worker_concurrency)',
            number(1, 1000, "processes"),
        ],
        ["stands-in-for", None, None, "worker whose pool size it shares; dida restart sets it", node_id],
        [
            "workers-per-machine",
            None,
            1,
            "workers that share the default of --processes; dida up sets it",
            number(1, 1000, "workers"),
        ],
        [
            "max-steps-per-runner",
            None,
            None,
            "replace a runner or pool process after so many steps",
            number(1, 10**9, "steps"),
        ],
        [
            "max-runner-memory",
            None,
            None,
            "replace a runner or pool process that has this much memory, such as 512M",
            runner_memory,
        ],
        [
            "known-value",
            None,
            KNOWN_VALUES.value,
            "longest value cached with a run for later steps, in characters",
            number(0, 100_000, "characters"),
        ],
        [
            "known-run",
            None,
            KNOWN_VALUES.run,
            "total size of that cache, in characters; 0 disables it",
            number(0, 1_000_000, "characters"),
        ],
    ]

    def __init__(self) -> None:
        super().__init__()
        self.schedulers: list[Address] = []
        self.engines: dict[str, str] = {}
        self.labels: list[str] = []
        self.queues: list[str] = []
        self.modules: list[str] = []
        self.roots: list[str] = []
        self.app: AppOrigin | None = None
        self.foreground = False
        """True if the worker was started with the `dida worker` command."""
        self.declaration = Declaration()
        """The queues and schedules that a `dida worker` reports to the scheduler."""

    def opt_modules(self, text: str) -> None:
        """modules or packages to import instead of an operators folder; repeatable, or with commas"""
        self.modules += (each.strip() for each in text.split(","))

    def opt_path(self, text: str) -> None:
        """with --modules: an import root; repeatable (default: src if it exists, or else .)"""
        self.roots.append(text)

    def opt_scheduler(self, text: str) -> None:
        """URL of a scheduler to register at; repeatable"""
        self.schedulers.append(Address.parse(text))

    def opt_label(self, text: str) -> None:
        """a label, such as gpu, for the operators that ask for it with on=; repeatable"""
        if problem := label_problem(text):
            raise usage.UsageError(f"--label: {problem}")
        self.labels.append(text)

    def opt_queues(self, text: str) -> None:
        """reserve the worker for the durable runs of these queues; repeatable, or with commas"""
        try:
            self.queues += parse_queues(text)
        except UserError as problem:
            raise usage.UsageError(f"--queues: {problem}") from None

    def opt_engine(self, text: str) -> None:
        """engine for operators that name it, as dask=tcp://HOST:8786; repeatable (also DIDA_ENGINES, with commas)"""
        self.engines.update(engines.parsed([text]))

    def postOptions(self) -> None:
        super().postOptions()
        secrets = self["tls"] or os.environ.get("DIDA_TLS")
        given = filter(None, os.environ.get("DIDA_ENGINES", "").split(","))
        self.engines = {**engines.parsed(given), **self.engines}
        engines.check(self.engines, bool(secrets))
        if self["operator-sandbox"] not in SANDBOXES:  # from the environment
            raise usage.UsageError(f"--operator-sandbox {self['operator-sandbox']}: expected none, landlock or bwrap")
        if self["max-runner-memory"] and not resident_memory(os.getpid()):
            raise usage.UsageError("--max-runner-memory cannot be measured here: use --max-steps-per-runner")
        for root in self.roots:
            self.rundir.note_outside("path", root)
        self.app = self._app()
        if self["operators"] is None:
            self["operators"] = "operators" if os.path.isdir("operators") else self.rundir.default_folder("operators")
        self["operators"] = os.path.abspath(self["operators"])
        check(self["operator-sandbox"], self["operators"], secrets)
        if self.app is None and not os.path.isdir(self["operators"]):
            fail(
                self.command, f"--operators {self['operators']}: no such folder: name the one with the operators' files"
            )

    def pool_size(self, wanted: int) -> int:
        """Return the size of this worker's process pool.

        It is `--processes` if that is given. Otherwise it is a total divided by `--workers-per-machine`, and rounded
        up. That total is `wanted`, the application's setting, or the number of cores if `wanted` is 0.
        """
        return int(self["processes"] or ceil((wanted or cores()) / self["workers-per-machine"]))

    def pool_group(self) -> str:
        """Return the name of the group of workers that share a process limit, such as those of one `dida up`.

        It is empty if this worker shares its limit with no other.
        """
        if self["stands-in-for"]:
            return str(self["stands-in-for"])
        if self["processes"] or self.queues or self["workers-per-machine"] == 1:
            return ""
        return f"{socket.gethostname()} {self.address.host} {os.getcwd()}"

    def _default_config(self) -> Path | None:
        """Return the default dida.toml, or None if there is none with an `[app]`.

        Code in the shell's directory wins over code in `--rundir`, even if that code is an `operators` folder.
        """
        config = app_config(Path())
        if not self.rundir.is_elsewhere:
            return config
        if config is None and not os.path.isdir("operators"):
            return app_config(self.rundir.path)
        used = os.path.abspath(config or "operators")
        self.warn(f"the worker uses {used}, despite --rundir: name its code with --app or --operators")
        return config

    def _app(self) -> AppOrigin | None:
        """Return the application that the options name, or else that of the working directory. Raises UserError."""
        setup, django, env_file = (self[name] or "" for name in ("setup", "django", "env-file"))
        app = App(tuple(self.modules), tuple(self.roots), setup, django, env_file, celery=self["celery"] or "")
        if (self["operators"] is not None) + (self["app"] is not None) + (app != App()) > 1:
            raise ContradictoryOptions("give only one of --operators, --app and --modules")
        if app != App():
            if self.rundir.is_elsewhere and not self.roots:
                self.warn(f"the application is imported from {os.getcwd()}, despite --rundir: name it with --app")
            return AppOrigin(os.getcwd(), resolved(app, Path.cwd()), reloads_by_default=reloads_by_default())
        if self["operators"] is not None or (given := self["app"] or self._default_config()) is None:
            return None
        config = Path(given).absolute()
        if (declared := load(config, Project).app) is None:
            raise UserError(f"--app {config}: {f'it has no {APP}' if config.exists() else 'no such file'}")
        app = resolved(declared, config.parent, str(config))
        return AppOrigin(str(config.parent), app, str(config), reloads_by_default())


def makeService(options: Options, reactor: Any = None) -> NodeService:
    """Create the worker's service from its options, and bind its port."""
    reactor = default_reactor(reactor, options)
    if options.process is not None:
        reactor.callWhenRunning(options.process.log_standard_streams)
    sandbox = "" if options["operator-sandbox"] == "none" else options["operator-sandbox"]
    build = build_of(options.app, os.environ) if options.foreground and options.app else ""
    me = NodeAddress(options["id"], options.address)
    drain = None if options["drain"] is None else float(options["drain"])
    operators = Operators(
        reactor,
        OperatorFolder(options["operators"]),
        threads=int(options["threads"]),
        timeout=options["operator-timeout"],
        known_values=KnownValues(int(options["known-value"]), int(options["known-run"])),
        bounds=Bounds(options["operator-memory"] or half_of_memory(), sandbox),
        engines=engines.connected(reactor, me, options.engines),
        tracer_provider=node_provider(me.id, reactor),
        labels=options.labels,
        processes=options.pool_size,
        limits=RunnerLimits(int(options["max-steps-per-runner"] or 0), options["max-runner-memory"] or 0),
        install_timeout=float(options["install-timeout"]),
        drain=DRAIN if drain is None else drain,
        executor_threads=int(options["executor-threads"] or 0),
    )
    streams = Streams()
    node = WorkerNode(
        reactor,
        me,
        operators,
        gossip_delay=options["gossip-delay"] / 1000,
        max_line=int(options["max-line"]),
        debug=bool(options["debug"]),
        max_steps=int(options["max-operators"]),
        schedulers=options.schedulers,
        drain=drain,
        streams=streams,
        on_end=reactor.stop,
        app=options.app,
        pool_group=options.pool_group(),
        build=build,
        queues=options.queues,
        declaration=options.declaration if options.foreground else None,
    )
    if options.parent is not None and is_twist(options.parent):
        reactor.callWhenRunning(streams.start)  # twist redirects them to its log after it has started the node
    return following_servers(NodeService(node, options, reactor), reactor, node.follow_servers)
