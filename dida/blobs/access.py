"""How a `dida.Blob` that is opened outside a step finds its store: through the clients of its process."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING
from weakref import WeakSet

if TYPE_CHECKING:
    from dida.blobs.store import BlobStore

NO_CLIENT = "no client knows this blob's system: keep the client open, and call its blobs.open(blob)"
BLOB_GATEWAY = "DIDA_BLOB_GATEWAY"
"""The variable by which `dida up` tells its scheduler where to send the clients that may not use the directory."""


class StoreAccess:
    """How a client gets at its system's store, for the handles that are opened outside steps."""

    find: Callable[[], BlobStore] | None = None
    is_known = False
    """True once `find` returns the store without asking the system."""


accesses: WeakSet[StoreAccess] = WeakSet()
