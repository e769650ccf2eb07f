"""A cluster's list of servers, and the verb by which the storage reports and changes it."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, Struct
from msgspec.structs import replace

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Request

MAX_SERVERS = 9
MAX_SERVER_NUMBER = 200
"""The most distinct server names that a cluster can ever have. The list must fit in one message."""
CHANGE_TIMEOUT = 15.0
"""Seconds for which a machine's PCS (process-creation service) tries to change the list of servers."""
ListVersion = tuple[int, str, int]
"""The version of a cluster's server list.

Its parts are the number of the last recovery, that recovery's tie-breaker, and the count of changes since then.
"""
FOUNDING: ListVersion = (0, "", 0)
_Name = Annotated[str, Meta(max_length=400)]


class ServerList(Struct, frozen=True):
    """The servers that a cluster admits, with their permanent numbers.

    Quorums are not counted against this list, but against what the storage's views record.
    """

    names: tuple[str, ...]
    numbered: tuple[str, ...]
    """Every name that has ever been listed, in the order of their permanent numbers."""
    version: ListVersion = FOUNDING
    joining: tuple[str, ...] = ()
    """The listed servers that have not received the storage's data yet."""
    leaving: str = ""
    """The listed server that is being removed, if any."""

    @property
    def former(self) -> set[str]:
        """The names that are no longer listed."""
        return set(self.numbered) - set(self.names)

    def number_of(self, name: str) -> int:
        """Return a server's permanent number, or the number that a new name would get."""
        return (*self.numbered, name).index(name) + 1

    def adding(self, name: str) -> ServerList:
        """Return the next version of the list, with a server added as joining."""
        numbered = self.numbered if name in self.numbered else (*self.numbered, name)
        return replace(self._next(), names=(*self.names, name), numbered=numbered, joining=(*self.joining, name))

    def without_leaver(self) -> ServerList:
        """Return the next version of the list, without the server that is being removed."""
        names = tuple(name for name in self.names if name != self.leaving)
        joining = tuple(name for name in self.joining if name != self.leaving)
        return replace(self._next(), names=names, joining=joining, leaving="")

    def _next(self) -> ServerList:
        generation, tie_break, changes = self.version
        return replace(self, version=(generation, tie_break, changes + 1))


class ChangeServers(Request, frozen=True, kw_only=True):
    """Asks the storage for the cluster's list of servers, or to add or remove one.

    A change is sent to all storage nodes repeatedly, until a reply shows it, it is refused, or `CHANGE_TIMEOUT` passes.
    """

    usage: ClassVar[str] = "servers"
    about: ClassVar[str] = "from a server's PCS: the committed list of servers; {add} or {remove} begins a change"
    permission: ClassVar[Permission] = Permission.NODE
    only_from: ClassVar[str] = "pcs"
    add: _Name = ""
    remove: _Name = ""
    absent: tuple[_Name, ...] = ()
    """The listed servers that have no valid key, such as founding servers that have not joined yet."""

    def is_done_in(self, servers: ServerList) -> bool:
        """Return True if the given list already shows the requested change."""
        if self.add:
            return self.add in servers.names and self.add != servers.leaving
        return self.remove not in servers.names
