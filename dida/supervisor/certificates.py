"""Renews a machine's certificates when half of their lifetime has passed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from shlex import quote

from attrs import define

from dida.client.connections.membership import Removed, refresh_authority, renew
from dida.errors import DidaError, UserError
from dida.machine.cluster.folder import MachineFolder
from dida.process.clock import utc
from dida.protocols.security import expiry
from dida.protocols.security.pinning import end_of
from dida.supervisor.duties import Duty, describe

OTHER_HOLDERS = (("puppetmaster", "puppetmaster"), ("admin", "me"))
"""The kind and id of a single-machine system's certificates besides those of its nodes. The last is the user's."""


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
        if refresh_authority(self._folder) < now:
            raise UserError("the CA's certificate has expired: run dida ca renew on a server")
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
            authority_ends = end_of(self._folder.authority())
            are_valid = machine.valid_from <= now < min(machine.expires, authority_ends) - self.interval
            if not are_valid or self._workers > machine.workers:
                return describe(error)
        return ""


@define
class RenewLocalCertificates(Duty):
    """A periodic task that keeps the certificates of a single-machine system valid. `folder` has them, and their CA.

    Any other certificate there is for use elsewhere, so it is only reported when it is about to expire.
    """

    name = RenewCertificates.name
    advice = RenewCertificates.advice
    interval = 2.0
    serves_steps = True

    _folder: Path
    _problems: Sequence[str] = ()

    def run_once(self, now: float) -> None:
        from dida.protocols.security import authority

        time = utc()
        problems = []
        for path in sorted(self._folder.glob("*.pem")):
            try:
                found = authority.look(path)
            except UserError:  # a node that uses the file reports that
                continue
            if found.identity is None:
                continue

            issued = found.begins + authority.CLOCK_SKEW_ALLOWANCE
            is_own = found.hosts == authority.LOOPBACK_HOSTS or (found.identity.kind, path.stem) in OTHER_HOLDERS
            if not is_own:
                command = f"dida ca renew --folder {quote(str(self._folder))}"
                remedy = f"run {command} and replace its copies, or delete {path.name} there if it is not used"
                problems.append(expiry.warning(f"the certificate of {path.stem}", found.ends, time, remedy))
            elif not found.begins <= time < issued + (found.ends - issued) / 2:
                authority.extend(path, found.identity, found.hosts, time)
        self._problems = [text for text in problems if text]

    def problems(self) -> Sequence[str]:
        return self._problems
