"""The puppetmaster, DIDA's interactive and scriptable console, as a service: `twistd -n puppetmaster`."""

from __future__ import annotations

import os
import re
import signal
import sys
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.logger import ILogObserver

from dida.base.addresses import Address
from dida.base.file_modes import PRIVATE_DIRECTORY
from dida.base.ownership import make_directory
from dida.console.puppetmaster.monitoring.diagram import check_path
from dida.console.puppetmaster.session import DEFAULT_LOGS, Session
from dida.errors import UserError
from dida.machine.pcs.data_root import check_data_root
from dida.machine.pcs.launch import node_option
from dida.machine.project.config import app_config
from dida.services.daemon.logs import NodeLog, observer, open_log
from dida.services.daemon.own_process import is_twist, shared_reactor
from dida.services.daemon.pid_file import PidFile, take_over_pid_file
from dida.services.daemon.signals import postpone_ending
from dida.services.node import Options as CommonOptions
from dida.services.node import number
from dida.services.node_setup import security
from dida.services.node_setup.ports import fail, fail_while_starting
from dida.worker.runner.code.loading import OperatorFolder


class Options(CommonOptions):
    command = "puppetmaster"
    paths = ("logs",)
    synopsis = "[options] [< SCRIPT]"
    longdesc = "The console of DIDA: commands at a prompt on a terminal (try help), or a script on standard input."
    optParameters = [
        [
            "deadline",
            None,
            60.0,
            "timeout for nodes to start and runs to finish, in s",
            number(0.1, 86_400, "seconds", float),
        ],
        ["debug-port", None, 10_001, "port to which workers report in debug mode", number(1, 65_535, "a port")],
        ["logs", None, DEFAULT_LOGS, "log directory"],
        ["data", None, None, "parent directory for the nodes' persistent data"],
        ["metrics", None, None, "[HOST:]PORT for the local PCS's metrics; its nodes use free ports"],
        ["history", None, "~/.dida_history", "command history file"],
        ["operators", None, None, "operators directory for workers"],
        ["diagram", None, None, "SVG file in which to draw the script's messages as a sequence diagram"],
    ]
    optParameters += security.PARAMETERS
    optFlags = [
        *security.FLAGS,
        ["step", None, "step mode: play the script one command per key press (Enter)"],
        ["keep", None, "leave nodes running at the end"],
        ["stay", None, "keep running after the script, until a signal arrives"],
        ["fresh", None, "with --data: start empty, renaming existing data directories"],
        ["allow-cuts", None, "with --attach: allow cut, which can make the running system discard updates"],
        ["check", None, "check mode: report errors in the script and the files that it names; start nothing"],
    ]

    def __init__(self) -> None:
        super().__init__()
        self.pid_file: PidFile | None = None
        self["access"] = []
        self["pcs"] = []
        self["attach"] = []
        self["files"] = []
        self["first"] = []
        self["node-option"] = []

    def parseOptions(self, options: Any = None) -> None:
        """Keep `--a` short for `--attach`, although `--allow-cuts` begins with it too."""
        words = sys.argv[1:] if options is None else options
        super().parseOptions([re.sub("^--a(?==|$)", "--attach", word) for word in words])

    def opt_access(self, text: str) -> None:
        """ROLE=ACCOUNT: without TLS, make another local account a viewer, runner, admin or node; repeatable"""
        self["access"] += security.parse_access(text)

    def opt_pcs(self, url: str) -> None:
        """URL of a PCS, http://HOST:PORT; repeatable, one per machine. [default: http://localhost:10000]"""
        address = Address.parse(url)
        if any(address.machine == other.machine for other in self["pcs"]):
            raise UserError(f"--pcs {url}: already given for that machine, one is enough")
        self["pcs"].append(address)

    def opt_attach(self, url: str) -> None:
        """URL of a node or PCS of a running system to attach to, http://HOST:PORT; repeatable."""
        self["attach"].append(Address.parse(url))

    def opt_files(self, folder: str) -> None:
        """Folder of applications and data, with its subfolders; repeatable. [default: pmscripts]"""
        folder = self.rundir.find("files", folder)
        if not os.path.isdir(folder):
            raise UserError(f"--files {folder}: no such folder")
        self["files"].append(folder)

    def opt_node_option(self, text: str) -> None:
        """ROLE.NAME=VALUE: an option for this machine's nodes of that role, which get a private PCS; repeatable."""
        node_option(text)
        self["node-option"].append(text)

    def opt_first(self, line: str) -> None:
        """Line to play before the script; repeatable."""
        self["first"].append(line)

    def postOptions(self) -> None:
        super().postOptions()
        self.pid_file = take_over_pid_file(self.parent or {}, self.command, self.account)
        if self["operators"]:
            self["operators"] = self.rundir.find("operators", self["operators"])
        if self["data"]:
            self["data"] = self.rundir.resolve("data", self["data"])
        if self["diagram"] is not None:
            self["diagram"] = self.rundir.resolve("diagram", self["diagram"])
            check_path(self["diagram"])
        self["history"] = self.rundir.resolve("history", os.path.expanduser(self["history"]))


class PuppetMasterService(Service):
    """The service that runs a console session, with an optional log file and pid file."""

    def __init__(self, session: Session, log: NodeLog | None, pid_file: PidFile | None) -> None:
        self.session = session
        self._log = log
        self._pid_file = pid_file

    def setServiceParent(self, parent: Any) -> None:
        super().setServiceParent(parent)
        if self._log is not None:
            parent.setComponent(ILogObserver, observer(self._log, "puppetmaster", "text"))

    def privilegedStartService(self) -> None:
        super().privilegedStartService()
        if self._pid_file is not None:
            postpone_ending(self.session.reactor)
            try:
                self._pid_file.write()
            except UserError as problem:
                fail_while_starting(Options.command, str(problem))
            self.session.reactor.addSystemEventTrigger("after", "shutdown", self._pid_file.remove)

    def startService(self) -> None:
        super().startService()
        reactor, log = self.session.reactor, self._log
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
            signal.signal(signal.SIGHUP, self._hang_up)
        if log is not None:
            signal.signal(signal.SIGUSR1, lambda number, frame: reactor.callFromThread(log.rotate))
        self.session.start()

    def _hang_up(self, number: int, frame: object) -> None:
        if self.running:
            self.session.reactor.sigTerm(number, frame)

    def stopService(self) -> Deferred[None]:
        super().stopService()
        return self.session.stop()


def makeService(options: Options, reactor: Any = None) -> PuppetMasterService:
    if options.in_background:
        fail(options.command, "a console cannot go into the background: write twistd -n puppetmaster")
    for name in ("stdin", "stdout"):
        if getattr(sys, name) is None:
            fail(options.command, f"a console needs both standard input and standard output: {name} is closed")
    try:
        check_data_root(options["data"])
        security.protect(options, "puppetmaster", options.warn)
    except UserError as problem:
        fail(options.command, str(problem))

    options.provide("logs", is_required=False)  # only a PCS that it starts writes there as the account
    if not options["check"]:
        options.provide("data", 0o777, is_required=False)
    logs: str = options["logs"]
    try:
        make_directory(logs, PRIVATE_DIRECTORY, parents=True)
        log = NodeLog(os.path.join(logs, "puppetmaster.log"), owner=options.account)
    except OSError as problem:
        fail(
            options.command, f"cannot write into the folder of --logs {logs}: {os.strerror(problem.errno or 0).lower()}"
        )

    operators = options["operators"]
    if operators is not None and not os.path.isdir(operators):
        fail(options.command, f"--operators {operators}: no such folder")
    folder = OperatorFolder(operators or options.rundir.default_folder("operators"))
    folders = options["files"] or [options.rundir.default_folder("pmscripts")]
    has_app = (operators is None and app_config(options.rundir.path) is not None) or any(
        each.startswith(("worker.app=", "worker.modules=", "worker.django=", "worker.celery="))
        for each in options["node-option"]
    )
    session = Session(reactor or shared_reactor(), options, folders, (lambda: None) if has_app else folder.candidates)
    if options["step"] and not os.isatty(0):
        try:
            session.read_keys(os.open("/dev/tty", os.O_RDONLY))
        except OSError:
            fail(options.command, "--step needs a terminal to read key presses from")

    try:
        if options.pid_file is not None:
            options.pid_file.claim(0.0, options.warn)
        return PuppetMasterService(session, _choose_log(options, log), options.pid_file)
    except UserError as problem:
        fail(options.command, str(problem))


def _choose_log(options: Options, default: NodeLog) -> NodeLog | None:
    """Return the file to log to, or None if the options of twistd or twist send the log elsewhere."""
    twistd: Any = options.parent or {}
    if is_twist(twistd):
        if twistd["logFile"] is not sys.stdout:
            return None
        twistd["fileLogObserverFactory"] = lambda stdout: observer(default, "puppetmaster", "text")
    if twistd.get("logger") or twistd.get("syslog") or twistd.get("logfile") == "-":
        return None
    if twistd.get("logfile"):
        return open_log(twistd["logfile"], options.account)
    return default
