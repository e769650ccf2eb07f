"""Renews a machine's certificates when half of their lifetime has passed."""

from __future__ import annotations

from collections.abc import Callable

from attrs import define

from dida.client.connections.membership import Removed, renew
from dida.errors import DidaError
from dida.machine.cluster.folder import MachineFolder
from dida.supervisor.duties import Duty, describe


@define
class RenewCertificates(Duty):
    """A periodic task that keeps the machine's certificates valid, for at least `workers` workers.

    `renew` is the function that gets new ones.
    """

    name = "renew its certificates"
    advice = "correct that before they expire, and it is tried again"
    serves_steps = True

    _folder: MachineFolder
    _workers: int = 0
    _on_removed: Callable[[], None] = lambda: None
    _renew: Callable[[MachineFolder, int], None] = renew

    def run_once(self, now: float) -> None:
        machine = self._folder.dated_machine()
        if machine.is_due(now) or self._workers > machine.workers:
            try:
                self._renew(self._folder, max(self._workers, machine.workers))
            except Removed:
                self._on_removed()

    def prepare_start(self, now: float) -> str:
        """Renew the certificates before the nodes start, if that is due.

        Return the error's text if the renewal fails and the old certificates are not enough for a start. Otherwise
        return "". If the cluster has removed the machine, call `on_removed` and return "".
        """
        machine = self._folder.dated_machine()
        try:
            self.run_once(now)
        except (DidaError, OSError) as error:
            are_valid = machine.valid_from <= now < machine.expires - self.interval
            if not are_valid or self._workers > machine.workers:
                return describe(error)
        return ""
