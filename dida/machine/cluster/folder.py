"""The directory in which a member of a cluster keeps its key, its certificates and the roster.

It is the `--tls` directory of the machine's nodes. All its certificates are for one key, which never leaves it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from dida.base import decoding
from dida.base.text import read_own
from dida.errors import UserError
from dida.protocols.security.files import alone_in, write
from dida.protocols.wire.cluster import WITH_NODES, ClusterSettings, Enrolment, Role, Roster
from dida.protocols.wire.servers import ServerList

STATE = "machine.json"
KEY = "machine.key"
ROSTER = "roster.json"
REVOKED = "revoked"
"""The name of the file that lists the hashes of revoked keys, one on each line."""
TOKENS = "tokens"
"""The name of the file that lists the access tokens.

When `dida token` edits this file on a server, the changes are merged into the cluster's member list (the roster).
"""
MAX_CLOCK_SETBACK_SECONDS = 60.0
"""Certificates are renewed if the clock is more than this many seconds behind their issue time."""


class Machine(Struct, frozen=True):
    """A machine's identity and settings in its cluster, as stored in `machine.json`."""

    name: str
    role: Role
    settings: ClusterSettings
    key: str
    """The hash of its public key."""
    renew_at: float = 0.0
    """When half the lifetime of its certificates has passed, in seconds since 1970."""
    expires: float = 0.0
    workers: int = 0
    """How many workers have certificates."""
    flags: dict[str, object] = {}
    """The flags of `dida join` that every later `dida up` uses."""
    removed: bool = False
    valid_from: float = 0.0
    """The "not before" time of the machine's certificates. It is 0 if an earlier release stored the certificates."""

    def is_due(self, now: float) -> bool:
        """Return True if the certificates need renewal: half their lifetime is over, or they date from the future."""
        return now >= self.renew_at or self.is_premature(now)

    def is_premature(self, now: float) -> bool:
        """Return True if its certificates were issued in the future."""
        issued = 2 * self.renew_at - self.expires
        return now < max(issued - MAX_CLOCK_SETBACK_SECONDS, self.valid_from)

    @property
    def own_id(self) -> str:
        """The id of the certificate that identifies the machine itself."""
        return f"{self.name}-pcs" if self.role in WITH_NODES else self.name

    @property
    def client_id(self) -> str:
        """The id of the certificate that commands use."""
        return f"{self.name}-admin" if self.role == "server" else self.own_id

    @property
    def is_unlisted(self) -> bool:
        """True if the machine joined as a server, but is no longer in the list of servers."""
        return self.role == "server" and self.name not in self.settings.servers

    def entry_points(self) -> list[str]:
        """Return the addresses through which it finds the cluster, with its own first."""
        nodes = [node for role in ("pcs", "scheduler", "storage") for _, node in self.settings.on_servers(role)]
        return [str(node) for node in sorted(nodes, key=lambda node: node.host != self.name)]


class MachineFolder:
    """Reads and writes a machine's membership directory. Several processes may change it at once."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> Machine | None:
        """Return the content of `machine.json`, or None if the machine has not joined. Raises UserError."""
        try:
            return decoding.decode(read_own(self.path / STATE), type=Machine)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (OSError, msgspec.DecodeError) as problem:
            raise UserError(f"cannot read {self.path / STATE} ({problem}): remove {self.path} and join again") from None

    @property
    def machine(self) -> Machine:
        """The content of `machine.json`. Raises UserError if the machine has not joined."""
        if (found := self.read()) is None:
            raise UserError(f"{self.path / STATE} is missing: join the cluster again")
        return found

    def dated_machine(self) -> Machine:
        """Return the content of `machine.json`, with validity times that agree with the machine's certificate.

        Earlier releases took those times from the local clock. They stay uncorrected if the certificate cannot be read.
        """
        machine = self.machine
        if not machine.valid_from:
            with suppress(OSError, ValueError, ImportError):  # a client may lack the cryptography package
                return _with_dates(machine, self.certificate(machine.own_id).read_text())
        return machine

    def certificate(self, id: str) -> Path:
        """Return the file of one of its certificates."""
        return self.path / f"{id}.pem"

    def authority(self) -> str:
        """Return the text of `ca.pem`. Raises UserError."""
        try:
            return (self.path / "ca.pem").read_text(errors="replace")
        except OSError as problem:
            raise UserError(f"cannot read {self.path / 'ca.pem'} ({problem.strerror}): copy it from a server") from None

    def learn_authority(self, offered: str) -> None:
        """Store another machine's CA certificate, given in PEM, if it is a renewal of this machine's."""
        if offered and offered != self.authority():
            from dida.protocols.security.ca_renewal import adopt

            adopt(self.path, offered)

    def change(self, **changes: object) -> None:
        """Update fields of `machine.json`, but never replace its list of servers with an older one."""
        with alone_in(self.path):
            old = self.machine
            self._write(msgspec.structs.replace(old, **changes), old.settings.server_list)

    def learn(self, servers: ServerList) -> None:
        """Store a committed list of servers, if it is newer than this machine's."""
        if servers.version > self.machine.settings.version:
            with alone_in(self.path):
                self._write(self.machine, servers)

    def _write(self, machine: Machine, servers: ServerList) -> None:
        machine = msgspec.structs.replace(machine, settings=machine.settings.with_servers(servers))
        write(self.path / STATE, msgspec.json.encode(machine), 0o600)

    def store(self, machine: Machine, enrolment: Enrolment, workers: int, now: float) -> None:
        """Store the certificates and the roster that a join or a renewal has returned.

        `machine.json` is written last, so if it exists, the other files do too.
        """
        self.update_roster(lambda roster: roster.merged(enrolment.roster))
        self.learn_authority(enrolment.authority)
        with alone_in(self.path):
            key = (self.path / KEY).read_bytes()
            if enrolment.authority_key:
                write(self.path / "ca.key", enrolment.authority_key.encode(), 0o600)
            for id, text in enrolment.certificates.items():
                _write_if_changed(self.path / f"{os.path.basename(id)}.key", key, 0o600)
                write(self.certificate(os.path.basename(id)), text.encode(), 0o600)
            times = {"renew_at": now + enrolment.lifetime / 2, "expires": now + enrolment.lifetime}
            stored = self.read() or machine
            if workers >= stored.workers:  # else another process has got certificates for more workers meanwhile
                renewed = msgspec.structs.replace(stored, workers=workers, **times)
                renewed = _with_dates(renewed, next(iter(enrolment.certificates.values())))
                write(self.path / STATE, msgspec.json.encode(renewed), 0o600)

    def roster(self) -> Roster:
        """Return the roster as this machine knows it. Raises UserError."""
        try:
            return decoding.decode((self.path / ROSTER).read_bytes(), type=Roster)
        except FileNotFoundError:
            return Roster()
        except (OSError, msgspec.DecodeError) as problem:
            raise UserError(f"cannot read {self.path / ROSTER} ({problem}): copy it from a server") from None

    def update_roster(self, change: Callable[[Roster], Roster]) -> Roster:
        """Apply `change` to the stored roster, update the token and revocation files, and return the new roster."""
        with alone_in(self.path):
            roster = change(self._with_local_tokens(self.roster()))
            tokens = "".join(f"{line}\n" for line, valid in sorted(roster.tokens.items()) if valid)
            _write_if_changed(self.path / TOKENS, tokens.encode(), 0o600)  # first, or a new one would seem revoked
            _write_if_changed(self.path / ROSTER, encoded(roster), 0o600)
            _write_if_changed(self.path / REVOKED, "".join(f"{key}\n" for key in roster.revoked()).encode(), 0o600)
        return roster

    def _with_local_tokens(self, roster: Roster) -> Roster:
        from dida.protocols.security.tokens import entries

        with suppress(UserError):  # a damaged file is written anew, like a missing one
            if (self.path / TOKENS).exists():
                lines = dict.fromkeys(map(str, entries(self.path / TOKENS)), True)
                return roster.merged(Roster(tokens=dict.fromkeys(roster.tokens, False) | lines))
        return roster


def _with_dates(machine: Machine, pem: str) -> Machine:
    """Return a copy of `machine` with `valid_from` taken from the certificate `pem`.

    If the certificate expires before `machine.expires`, that time and `renew_at` are moved earlier. This happens when
    the issuer's clock is behind this machine's.
    """
    from cryptography import x509

    certificate = x509.load_pem_x509_certificate(pem.encode())
    excess = max(0.0, machine.expires - certificate.not_valid_after_utc.timestamp())
    return msgspec.structs.replace(
        machine,
        valid_from=certificate.not_valid_before_utc.timestamp(),
        renew_at=machine.renew_at - excess,
        expires=machine.expires - excess,
    )


def encoded(roster: Roster) -> bytes:
    """Return a roster as JSON, the same on every machine."""
    return msgspec.json.encode(roster, order="sorted")


def _write_if_changed(path: Path, content: bytes, mode: int) -> None:
    with suppress(OSError):
        if path.read_bytes() == content:
            return
    write(path, content, mode)
