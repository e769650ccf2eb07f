"""The requests with which a backup reads a running system, and the *generation*, which changes at each recovery."""

from __future__ import annotations

from typing import Any, ClassVar, Literal

from msgspec import Struct

from dida.base.permissions import Permission
from dida.protocols.wire.cluster import ClusterSettings, Roster
from dida.protocols.wire.messages import Counter, Name, Request

FOUNDING_PREFIX = "cluster-"


class Generation(Struct, frozen=True):
    """Identifies a system's most recent disaster recovery.

    A system that was never recovered has the default values, except that `dida server` stores a new cluster's id in
    `system`.
    """

    number: Counter = 0
    """The number of this generation, or 0 if the system was never recovered.

    It is at least the recovery's Unix time. Unless the recovery created a new system, it is also higher than the
    earlier numbers that the recovery found.
    """
    tie_break: str = ""
    server: str = ""
    """The machine that was recovered."""
    former: tuple[str, ...] = ()
    """The servers of earlier generations, which must be told to stop if they return."""
    system: str = ""
    """The system's name in its backups, or empty if it is derived. A recovery keeps it, unless it
    creates a new system.
    """
    replaced: dict[str, dict[str, str]] = {}
    """The replacements for values of the `data` and `blobs` settings that this system must not use.

    It has the form `{setting: {old value: new value}}`.
    """
    paused_backups: tuple[str, ...] = ()
    """The destinations to which this system makes no scheduled backups.

    This system is a restored copy, and these destinations belong to the original.
    """
    signature: str = ""
    """The signature of this generation by the cluster's CA. It is empty unless a cluster was recovered.

    Any machine can forward a signed generation, but creating one takes the CA's key.
    """
    backup: str = ""
    """The name of the backup that was recovered, which pruning spares. It is empty if a surviving server was.

    The signature leaves it out, so that machines of release 0.13.0 can still check the rest.
    """

    @property
    def rank(self) -> tuple[int, str]:
        """The key by which generations are compared."""
        return self.number, self.tie_break

    @property
    def founding(self) -> str:
        """The cluster's random id, if `dida server` has created the cluster. Otherwise empty.

        Other clusters are identified by their CA.
        """
        return self.system if self.system.startswith(FOUNDING_PREFIX) else ""


class Setup(Struct, frozen=True):
    """A system's settings, and the public part of its identity."""

    system: str = ""
    """The system's name, which distinguishes its backups from those of other systems."""
    config: str = ""
    """The text of `dida.toml`."""
    flags: dict[str, Any] = {}
    authority: str = ""
    """The certificate of the system's CA, if it uses TLS."""
    cluster: ClusterSettings | None = None
    generation: Generation = Generation()
    config_problem: str = ""
    """Why `dida.toml` is invalid, if `config` is its last valid text instead."""


class Secrets(Struct, frozen=True):
    """The part of a system's identity that a backup encrypts."""

    authority_key: str
    roster: Roster = Roster()


class BackupRecords(Request, frozen=True):
    usage: ClassVar[str] = "backup-records ACTION ID"
    about: ClassVar[str] = "from dida backup: this node's position; or begin a snapshot, get its next part, or end it"
    permission: ClassVar[Permission] = Permission.ADMIN
    action: Literal["position", "begin", "next", "end"]
    id: Name


class BackupHistory(Request, frozen=True):
    usage: ClassVar[str] = "backup-history"
    about: ClassVar[str] = "from dida backup: the archived runs after {cursors}"
    permission: ClassVar[Permission] = Permission.ADMIN
    cursors: dict[str, int] = {}


class BackupBlobs(Request, frozen=True):
    usage: ClassVar[str] = "backup-blobs ACTION ID"
    about: ClassVar[str] = "from dida backup: hold or release the blob store, list it, or read {name, offset}"
    permission: ClassVar[Permission] = Permission.ADMIN
    action: Literal["hold", "release", "list", "read", "needed", "lease"]
    id: Name
    name: str = ""
    offset: Counter = 0


class BackupSetup(Request, frozen=True):
    usage: ClassVar[str] = "backup-setup"
    about: ClassVar[str] = "from dida backup: the project's settings; {secrets: true}: its authority's key and roster"
    permission: ClassVar[Permission] = Permission.ADMIN
    secrets: bool = False


class ExchangeGeneration(Request, frozen=True):
    usage: ClassVar[str] = "generation"
    about: ClassVar[str] = "the highest generation that this machine knows; a higher, signed {mine} stops a server"
    permission: ClassVar[Permission] = Permission.NONE
    mine: Generation = Generation()
