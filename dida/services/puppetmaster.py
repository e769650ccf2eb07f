"""The puppetmaster as a service: `twistd -n puppetmaster`."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.logger import ILogObserver

from dida.base.addresses import Address
from dida.base.file_modes import PRIVATE_DIRECTORY, PRIVATE_FILE, prepare_private, private
from dida.base.ownership import (
    make_directory,
)
from dida.console.puppetmaster.session import DEFAULT_LOGS, Session
from dida.errors import UserError
from dida.machine.pcs.data_root import check_data_root
from dida.machine.pcs.launch import node_option
from dida.machine.project.config import app_config
from dida.services import security
from dida.services.logs import NodeLog, observer
from dida.services.node import Options as CommonOptions
from dida.services.node import number
from dida.services.own_process import shared_reactor
from dida.services.ports import fail
from dida.services.stock import stock_folder
from dida.worker.runner.code.loading import OperatorFolder


class Options(CommonOptions):
    command = "puppetmaster"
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
    ]
    optParameters += security.PARAMETERS
    optFlags = [
        *security.FLAGS,
        ["step", None, "step mode: play the script one command per key press (Enter)"],
        ["keep", None, "leave nodes running at the end"],
        ["stay", None, "keep running after the script, until a signal arrives"],
        ["fresh", None, "with --data: start empty, renaming existing data directories"],
        ["check", None, "check mode: report errors in the script and the files that it names; start nothing"],
    ]

    def __init__(self) -> None:
        super().__init__()
        self["pcs"] = []
        self["attach"] = []
        self["files"] = []
        self["first"] = []
        self["node-option"] = []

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


class PuppetMasterService(Service):
    """A session, and its log: a file, unless twistd's own options say where."""

    def __init__(self, session: Session, twistd: Mapping[str, Any]) -> None:
        self.session = session
        self._twistd = twistd

    def setServiceParent(self, parent: Any) -> None:
        super().setServiceParent(parent)
        if not any(self._twistd.get(option) for option in ("logfile", "logger", "syslog")):
            log = cast(Any, NodeLog(os.path.join(self.session.logs, "puppetmaster.log")))
            parent.setComponent(ILogObserver, observer(log, "puppetmaster", "text"))
        elif self._twistd.get("logfile") not in (None, "", "-"):
            prepare_private(self._twistd["logfile"])

    def startService(self) -> None:
        super().startService()
        if pid_file := self._twistd.get("pidfile"):  # twistd has just written it
            os.chmod(pid_file, PRIVATE_FILE)
        self.session.start()

    def stopService(self) -> Deferred[None]:
        super().stopService()
        return self.session.stop()


def makeService(options: Options, reactor: Any = None) -> PuppetMasterService:
    if options.parent is not None and not options.parent.get("nodaemon"):
        fail(options.command, "a console cannot go into the background: write twistd -n puppetmaster")
    for name in ("stdin", "stdout"):
        if getattr(sys, name) is None:
            fail(options.command, f"a console needs both standard input and standard output: {name} is closed")
    try:
        check_data_root(options["data"])
        security.protect(options, "puppetmaster")
    except UserError as problem:
        fail(options.command, str(problem))
    logs: str = options["logs"]
    try:
        make_directory(logs, PRIVATE_DIRECTORY, parents=True)
        with open(os.path.join(logs, "puppetmaster.log"), "ab", opener=private):
            pass
    except OSError as problem:
        fail(
            options.command, f"cannot write into the folder of --logs {logs}: {os.strerror(problem.errno or 0).lower()}"
        )
    operators = options["operators"]
    if operators is not None and not os.path.isdir(operators):
        fail(options.command, f"--operators {operators}: no such folder")
    folder = OperatorFolder(operators or stock_folder("operators"))
    folders = options["files"] or [stock_folder("pmscripts")]
    has_app = (operators is None and app_config(Path()) is not None) or any(
        each.startswith(("worker.app=", "worker.modules=", "worker.django=", "worker.celery="))
        for each in options["node-option"]
    )
    session = Session(reactor or shared_reactor(), options, folders, (lambda: None) if has_app else folder.candidates)
    if options["step"] and not os.isatty(0):
        try:
            session.read_keys(os.open("/dev/tty", os.O_RDONLY))
        except OSError:
            fail(options.command, "--step needs a terminal to read key presses from")
    return PuppetMasterService(session, options.parent or {})
