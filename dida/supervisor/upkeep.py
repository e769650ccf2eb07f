"""The threads by which `dida up` keeps a machine in its cluster: they renew certificates and copy the roster."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from threading import Thread

from dida.addresses import Address
from dida.cli.output import report
from dida.client.membership import ListSync, Removed, RosterSync, renew
from dida.cluster.folder import MachineFolder
from dida.cluster.registrar import REMOVED
from dida.errors import DidaError, plain
from dida.protocols.clock import sleep, time_of_day
from dida.supervisor.generations import Exchange, check_startable
from dida.supervisor.store_owner import Claim

INTERVAL = 1.0
"""Seconds between two looks at the certificates, and at each server's roster."""


class Upkeep:
    """Each server has a thread of its own, so that one that hangs delays nothing."""

    def __init__(self, folder: MachineFolder) -> None:
        self._folder = folder
        self._machine = folder.machine
        self._removed = self._machine.removed
        self._problem = ""
        self._threads: dict[Address, Thread] = {}

    def check(self) -> None:
        """Raise Removed if the cluster has revoked this machine's key, and Forbidden if it is superseded."""
        check_startable(self._folder.path.parent)
        if self._removed:
            with suppress(OSError):
                self._folder.change(removed=True)
            raise Removed(f"{self._machine.name} {REMOVED}")

    def certify(self, workers: int) -> bool:
        """Renew the certificates if that is due. Return False if the machine cannot start without new ones."""
        machine = self._folder.dated_machine()
        now = time_of_day()
        if not machine.is_due(now) and workers <= machine.workers:
            return True
        try:
            renew(self._folder, max(workers, machine.workers))
        except Removed:
            self._removed = True
        except (DidaError, OSError) as caught:
            problem = plain(caught) if isinstance(caught, DidaError) else f"cannot renew the certificates: {caught}"
            if not self._problem:
                report(f"{problem}; trying again", error=True)
            self._problem = problem
            return machine.valid_from <= now < machine.expires - INTERVAL and workers <= machine.workers
        self._problem = ""
        return True

    def start(self, blobs: str | None = None) -> None:
        """Start the threads, which end with the process. `blobs` is the place of the cluster's blob store."""
        self._exchange = Exchange(self._folder)
        for task in self._exchange.tasks():
            self._start(task)
        self._start(self._own_part)
        self._start(self._follow_servers)
        if self._machine.role == "server":
            self._start(ListSync(self._folder).pull)
            if blobs:
                self._start(Claim(self._folder, blobs).update)

    def _start(self, task: Callable[[], object], server: str = "") -> Thread:
        thread = Thread(target=self._repeat, args=(task, server), daemon=True)
        thread.start()
        return thread

    def _follow_servers(self) -> None:
        """Give every other listed server a thread, which ends when that server is dropped from the list."""
        self._machine = self._folder.machine
        self._threads = {server: thread for server, thread in self._threads.items() if thread.is_alive()}
        for _, server in self._machine.settings.on_servers("pcs"):
            if server.host != self._machine.name and server not in self._threads:
                self._threads[server] = self._start(self._task_for(server), server.host)

    def _task_for(self, server: Address) -> Callable[[], object]:
        return self._exchange.guarding(server, RosterSync(self._folder, server).pull)

    def _own_part(self) -> None:
        self.certify(0)
        roster = self._folder.update_roster(lambda roster: roster)  # takes in what dida token has changed
        self._removed |= self._machine.key in roster.revoked()

    def _repeat(self, task: Callable[[], object], server: str) -> None:
        reported = False
        while not self._removed and (not server or server in self._machine.settings.servers):
            try:
                task()
            except Removed:
                self._removed = True
            except (DidaError, OSError):
                pass  # a server is down, which the verdict says
            except Exception as problem:  # noqa: BLE001 - renewal and revocation must go on
                if not reported:
                    report(f"cannot keep the cluster's keys up to date: {problem!r}; trying again", error=True)
                reported = True
            sleep(INTERVAL)
