"""The identity that a certificate states: a URI in its subject alternative names, `dida://CLUSTER/KIND/ID`."""

from __future__ import annotations

from urllib.parse import quote, unquote, urlsplit

from msgspec import Struct

from dida.base.permissions import EVERYTHING, USER_ROLES, Permission, granted
from dida.errors import UserError

NODES = {
    "storage": granted(Permission.NODE),
    "worker": granted(Permission.NODE),
    "scheduler": granted(Permission.NODE),
    "http": granted(Permission.NODE),
    "machine": granted(Permission.NODE),  # the PCS of a cluster's worker machine
    "pcs": EVERYTHING,
    "puppetmaster": EVERYTHING,
}
"""What each kind of node may do."""
PEOPLE = {str(each): granted(each) for each in USER_ROLES}
"""The permissions of each role that the certificate of a person or a program can have."""
KINDS = NODES | PEOPLE


def cluster_in(uri: str) -> str:
    """Return the name of the cluster in the URI of its authority, `dida://CLUSTER`; empty for any other URI."""
    return unquote(urlsplit(uri).netloc) if uri.startswith("dida://") else ""


class Identity(Struct, frozen=True):
    """Who is at the other end of a connection."""

    cluster: str
    kind: str
    id: str

    @property
    def permissions(self) -> frozenset[Permission]:
        """The permissions that this kind of node or person has."""
        return KINDS[self.kind]

    @property
    def is_node(self) -> bool:
        return self.kind in NODES

    def __str__(self) -> str:
        return f"dida://{quote(self.cluster, safe='')}/{self.kind}/{quote(self.id, safe='')}"

    @classmethod
    def parse(cls, text: str) -> Identity:
        """Parse a `dida://CLUSTER/KIND/ID` URI. Raises UserError if it is invalid."""
        parts = urlsplit(text)
        kind, _, id = parts.path.removeprefix("/").partition("/")
        if parts.scheme != "dida" or kind not in KINDS or not id or not parts.netloc:
            raise UserError(f"{text} is not an identity: expected dida://CLUSTER/KIND/ID with {', '.join(KINDS)}")
        return cls(unquote(parts.netloc), kind, unquote(id))
