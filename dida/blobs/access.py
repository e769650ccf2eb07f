"""How a `dida.Blob` that is opened outside a step finds its store: through the clients of its process."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING
from weakref import WeakSet

if TYPE_CHECKING:
    from dida.blobs.store import BlobStore

NO_CLIENT = "no client knows this blob's system: keep the client open, and call its blobs.open(blob)"
BLOB_GATEWAY = "DIDA_BLOB_GATEWAY"
"""The environment variable that names the gateway for clients which are denied access to the blob directory.

`dida up` sets it for all its nodes, and the scheduler tells clients its value. A client that has the variable itself
does not fall back to the gateway.
"""


class StoreAccess:
    """Holds one client's function for finding its blob store, so that a `dida.Blob` can be opened outside a step."""

    find: Callable[[], BlobStore] | None = None
    is_known = False
    """True once `find` can return the store without sending a request."""


accesses: WeakSet[StoreAccess] = WeakSet()
