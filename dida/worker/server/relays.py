"""Decides which version of the code relays the SQL outboxes on this worker: the current one, if it has a database.

An earlier version's relay goes on until the next has started, or until the parent that has forked it is closed. Without
a database there is no process or timer.
"""

from __future__ import annotations

import re

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from dida.protocols.wire.runs import ListOperators
from dida.protocols.wire.status import WorkerStatus
from dida.worker.hosts.forked import ForkedRunners
from dida.worker.hosts.group import HEALTH_CHECK_INTERVAL_SECONDS, RunnerSettings
from dida.worker.hosts.relay import ForkedRelayHost, RelayHost
from dida.worker.hosts.shared import Runners
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.code.source import CodeSource, search_path
from dida.worker.runner.failures import CodeLacking
from dida.worker.server.bundles import Bundles
from dida.worker.server.own_app import OwnApp

USES_SQL = re.compile(rb"^[^#\n]*(\bdida\.sql\b|\bfrom dida import .*\bsql\b)", re.MULTILINE)
"""Matches source code that uses `dida.sql`.

It is used to search the files of an operators folder, which may not have been imported yet.
"""

_log = Logger()


class Relays:
    """Starts and replaces the processes that relay SQL outboxes on one worker."""

    def __init__(self, settings: RunnerSettings, bundles: Bundles, app: OwnApp | None, folder: OperatorFolder) -> None:
        self._settings = settings
        self._bundles = bundles
        self._app = app
        self._folder = folder
        self._folder_stamps: dict[str, object] = {}
        self._folder_source: CodeSource | None = None
        self._current: RelayHost | None = None
        self._old: list[RelayHost] = []
        self._deployment = ""
        self._installing: Deferred[None] | None = None
        self._install_problem = ""
        self._is_stopped = False
        self._ticks = LoopingCall(self._tick)
        self._ticks.clock = settings.reactor

    @property
    def hosts(self) -> list[RelayHost]:
        """The relay hosts of every version that may still have a process."""
        return [*self._old, self._current] if self._current else list(self._old)

    def fill_status(self, status: WorkerStatus) -> None:
        """Fill in the relays' pids and problems."""
        status.relays = [pid for host in self.hosts for pid in host.pids]
        if failure := self._install_problem or (self._current and self._current.failure):
            status.problems.append(f"the outbox relay {failure}")

    def follow(self, request: ListOperators) -> None:
        """Make the SQL outbox relay run the current version of the code.

        The scheduler's periodic `ListOperators` request says which version that is.
        """
        if self._is_stopped or not request.format:
            return
        if request.since:  # a standby does not know
            self._deployment = request.code
        if not self._deployment:
            self._follow_own_code()
        elif request.since:
            self._follow_deployment(request.has_databases)

    def stop(self) -> None:
        """Start no further relay processes. The caller must stop the running ones, in `hosts`."""
        self._is_stopped = True
        if self._installing is not None:
            self._installing.cancel()
        if self._ticks.running:
            self._ticks.stop()

    def _follow_own_code(self) -> None:
        if self._app is None:
            self._switch_to(self._source_of_folder())
        elif (manifest := self._app.runners.manifest) is not None:
            self._switch_to(self._app.runners if manifest.has_databases else None)

    def _source_of_folder(self) -> CodeSource | None:
        """Return a `CodeSource` for the worker's operators folder, or None if the folder does not use `dida.sql`.

        The same object is returned until a file is edited.
        """
        texts = [file.text for file in self._folder.files.values()]
        stamps: dict[str, object] = {text.path: text.stamp for text in texts}
        if stamps != self._folder_stamps:
            self._folder_stamps = stamps
            source = CodeSource(self._folder.path, search_path=search_path(None), worker=self._bundles.worker)
            uses_sql = any(b"sql" in text.content and USES_SQL.search(text.content) for text in texts)
            self._folder_source = source if uses_sql else None
        return self._folder_source

    def _follow_deployment(self, has_databases: bool) -> None:
        imported = self._bundles.current_manifest(None)  # a scheduler of 0.4.0 has stored the manifest without the flag
        if not (has_databases or (imported and imported.has_databases)):
            self._switch_to(None)
        elif self._installing is None or self._installing.called:
            self._installing = Deferred.fromCoroutine(self._install(self._deployment))
            self._installing.addErrback(lambda bug: _log.failure("starting the outbox relay ended in a bug", bug))

    async def _install(self, code: str) -> None:
        """Download a deployment, and switch the SQL outbox relay to it.

        Normally a deployment's first step triggers the download. But all of its steps may still be waiting in the
        outbox.
        """
        version = self._bundles.enter(code)
        try:
            runners = version.ready or await self._bundles.install(code, version, "")
        except CodeLacking as problem:
            self._install_problem = f"cannot start: it {problem}"
        except CancelledError:
            return
        else:
            if code == self._deployment and not self._is_stopped:
                if isinstance(runners, ForkedRunners):
                    runners.warm_up()
                self._switch_to(runners)
        finally:
            self._bundles.leave(version)

    def _switch_to(self, code: Runners | CodeSource | None) -> None:
        self._install_problem = ""
        source = code.source if isinstance(code, Runners) else code
        previous = self._current
        if source is (previous.source if previous else None):  # the sources before and after a reload are equal
            return
        if previous is not None:
            self._old.append(previous)
        if isinstance(code, ForkedRunners):
            self._current = ForkedRelayHost(self._settings, code, self._bundles.project)
        else:
            self._current = RelayHost(self._settings, source, self._bundles.project) if source else None
        if not self._ticks.running:
            self._ticks.start(HEALTH_CHECK_INTERVAL_SECONDS)

    def _tick(self) -> None:
        current = self._current
        if current is not None:
            current.warm_up()
        for host in self._old:
            if current is None or current.is_relaying or not host.is_relaying:
                host.close()
        self._old = [host for host in self._old if host.pids]
        if not self.hosts:
            self._ticks.stop()
