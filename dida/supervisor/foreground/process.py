"""Runs `dida worker`: it gets a certificate, imports the application, registers, works and drains.

The reactor runs from the beginning, so that probes and signals are answered in every phase. The worker's port opens
only after the import, because a scheduler may still be calling a predecessor that had the same address.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from threading import Thread
from typing import Any, TypeVar, cast

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from dida.base.addresses import Address, host_and_port
from dida.client.admin.worker_certificate import WorkerCertificate
from dida.errors import DidaError, Unavailable, UserError, plain
from dida.machine.cluster.folder import TOKENS
from dida.services.node import NodeService
from dida.services.worker import makeService
from dida.supervisor.foreground.callback import CallbackDeadline
from dida.supervisor.foreground.network import ServerAddresses, disconnect_from, listen
from dida.supervisor.foreground.output import Output
from dida.supervisor.foreground.settings import WorkerSettings
from dida.supervisor.founding import listening_address
from dida.worker.server.node import WorkerNode
from dida.worker.server.registration import REGISTERED

T = TypeVar("T")
POLL_INTERVAL = 0.05
RETRY_INTERVAL = 1.0
RESOLVE_INTERVAL = 5.0
WAITING = "waiting for a server"

_log = Logger("dida.foreground.process")


class WorkerProcess:
    """Runs one worker in the foreground. `folder` holds its certificate, and a `port` of None picks a free one."""

    def __init__(
        self,
        reactor: Any,
        settings: WorkerSettings,
        certificate: WorkerCertificate,
        folder: Path,
        port: int | None,
        output: Output,
    ) -> None:
        self.error: BaseException | None = None
        """The error that stopped the worker. After a requested stop it is None, unless Ctrl-C cut the drain short."""
        self.must_restart = False
        """True if the worker has stopped in order to restart, because the cluster was recovered."""
        self._reactor = reactor
        self._settings = settings
        self._certificate = certificate
        self._folder = folder
        self._port = port
        self._output = output
        self._phase = WAITING
        self._is_stopping = False
        self._service: NodeService | None = None
        self._given_urls = os.environ.get("DIDA_URL", "").split(",")

    @property
    def _node(self) -> WorkerNode:
        assert self._service is not None
        return cast(WorkerNode, self._service.node)

    def obstacle(self) -> str:
        """Return why the worker is not ready, or an empty string if it is."""
        is_drained = self._service is not None and self._node.departure.begun
        return "stopping" if self._is_stopping or is_drained else self._phase

    def start(self) -> None:
        """Start the worker on a running reactor. The reactor stops when the worker does."""
        hangup = [] if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else [signal.SIGHUP]  # nohup ignores it
        for number in (signal.SIGTERM, signal.SIGINT, *hangup):
            signal.signal(number, lambda number, frame: self._reactor.callFromThread(self._on_signal, number))
        self._reactor.addSystemEventTrigger("before", "shutdown", self._shut_down)
        Deferred.fromCoroutine(self._run_lifecycle()).addErrback(lambda failure: self._stop(failure.value))

    async def _run_lifecycle(self) -> None:
        await self._obtain_certificate()
        if self._is_stopping:
            return
        self._service = self._make_service()
        self._certificate.start(
            lambda refusal: self._reactor.callFromThread(self._stop, refusal),
            lambda: self._reactor.callFromThread(self._on_recovery),
        )
        self._node.operators.log.show = self._output.show
        self._node.registration.on_fatal = lambda text: self._stop(UserError(text))
        await self._import()
        if not self._is_stopping:
            self._service.startService()
            await self._await_callback()
            await self._follow_addresses()

    async def _obtain_certificate(self) -> None:
        reason = ""
        while True:
            try:
                await self._in_thread(self._certificate.obtain)
                return
            except Unavailable as problem:
                is_first, is_new = not reason, plain(problem) != reason
                reason = plain(problem)
            if is_new:
                _log.warn("{phase}: {reason}", phase=WAITING, reason=reason)
            if is_first:  # a broken image must fail even while the servers are down
                _check_import(await self._in_thread(self._settings.import_problem))
            await deferLater(self._reactor, RETRY_INTERVAL)

    def _make_service(self) -> NodeService:
        certificate, cluster = self._certificate, self._certificate.settings
        if given := self._settings.table.get("listen"):
            host, port = host_and_port(str(given))
        else:
            host, port = listening_address(certificate.host, cluster.servers), None
        listening = listen(host, port or self._port, cluster.ports.workers, "--port")
        address = Address(certificate.host, self._port or listening.getsockname()[1])
        identity = {"id": certificate.id, "url": address, "tls": self._folder, "tokens": self._folder / TOKENS}
        try:
            options = self._settings.options(cluster.defaults, identity)
            options.schedulers += [each for _, each in cluster.on_servers("scheduler")]
            options.listening = listening
            self._output.node = certificate.id
            self._output.is_json = options["log-format"] == "json"
            return makeService(options, self._reactor)
        except SystemExit as refusal:  # it is worded for twistd
            raise UserError(str(refusal).partition(": ")[2]) from None

    async def _import(self) -> None:
        self._phase = "importing the application"
        _log.info(self._phase)
        app = self._node.versions.app
        assert app is not None
        app.start()
        while not app.ready or app.runners.loading or app.runners.expects_import:  # each try has its own deadline
            await deferLater(self._reactor, POLL_INTERVAL)
        _check_import(app.problem)
        for text in app.manifest.warnings:
            _log.warn("{text}", text=text)

    async def _await_callback(self) -> None:
        self._phase = "waiting for a scheduler to call back"
        node = self._node
        deadline = CallbackDeadline(node.me.address)
        while not (node.state.leader.has_been_called and REGISTERED in node.registration.states.values()):
            deadline.check(node.registration.states, self._reactor.seconds())
            await deferLater(self._reactor, POLL_INTERVAL)
        if self._is_stopping:
            return
        self._phase = ""
        _log.info(
            "ready: {me.id} at {me.address} (processes: {processes}, threads: {threads})",
            me=node.me,
            processes=node.operators.processes.size,
            threads=node.operators.threads.size,
        )

    async def _follow_addresses(self) -> None:
        addresses = ServerAddresses()
        while True:
            self._publish_servers()
            abandoned = await self._in_thread(lambda: addresses.abandoned(self._certificate.settings.servers))
            disconnect_from(self._reactor, abandoned)
            await deferLater(self._reactor, RESOLVE_INTERVAL)

    def _publish_servers(self) -> None:
        """Add the cluster's current servers to DIDA_URL, for new runners and for this worker after a restart."""
        current = [str(address) for _, address in self._certificate.settings.on_servers("pcs")]
        urls = ",".join(dict.fromkeys([*current, *self._given_urls]))
        if urls != os.environ.get("DIDA_URL"):
            os.environ["DIDA_URL"] = urls

    def _in_thread(self, call: Callable[[], T]) -> Deferred[T]:
        """Run a function in a daemon thread. Unlike a thread of the reactor's pool, it does not delay the exit."""
        result: Deferred[T] = Deferred()

        def run() -> None:
            try:
                self._reactor.callFromThread(result.callback, call())
            except Exception:  # noqa: BLE001 - it is raised where the result is awaited
                self._reactor.callFromThread(result.errback, Failure())

        Thread(target=run, daemon=True).start()
        return result

    def _on_signal(self, number: int) -> None:
        self.must_restart = False
        if self._service is not None and self._service.running:
            if number == signal.SIGINT and self._node.departure.finishes_all:
                self.error = KeyboardInterrupt()
                self._node.departure.end()
            elif number == signal.SIGINT and self._node.steps.in_hand:
                _log.info("press Ctrl-C again to interrupt the running tasks")
            self._node.departure.finishes_all = True
        self._stop()

    def _on_recovery(self) -> None:
        """Restart the worker, because the cluster was recovered from a backup.

        The cluster's leader terms and view numbers may now be lower than those that the worker has seen.
        """
        if not self._is_stopping:
            _log.warn("the cluster was recovered from a backup: this worker starts again")
            self._publish_servers()
            self.must_restart = True
            self._stop()

    def _stop(self, error: BaseException | None = None) -> None:
        if self._is_stopping:
            return
        self._is_stopping = True
        self.error = error
        if isinstance(error, DidaError) and self._service is not None and self._node.steps.in_hand:
            _log.error("stopping: {why}", why=plain(error))  # the exit may be a long way off
        self._reactor.stop()

    def _shut_down(self) -> Deferred[Any] | None:
        self._is_stopping = True
        if self._service is None:
            return None
        if self._service.running:
            return self._service.stopService()
        self._node.versions.stop()
        return None


def _check_import(problem: str) -> None:
    if problem:
        raise UserError(f"cannot import the application: {problem}")
