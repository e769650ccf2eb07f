"""The flags that this release writes only for nodes of 0.13.0, which take a missing flag for an ancient peer.

Nothing in this release reads them. The next release deletes this module, and the fields that it names.
"""

from __future__ import annotations

from typing import Any

Flags = dict[str, Any]

EXECUTE: Flags = {"upgraded": True}
PARENT: Flags = {"live": True, "decides": True, "lines": True}
LEADER: Flags = {"upgraded": True, "may_postpone": True, "confirms_reads": True}
OFFER: Flags = {"deployable": True, "apps": True, "blobs": True, "semantics": 1}
