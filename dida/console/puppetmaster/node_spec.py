"""The id, role and address by which the puppetmaster describes a node."""

from __future__ import annotations

from typing import Protocol

from dida.base.addresses import Address


class NodeSpec(Protocol):
    """A command that starts a node, or a node that was found running. Some roles add `gossip_delay` or `mode`."""

    @property
    def id(self) -> str: ...
    @property
    def role(self) -> str: ...
    @property
    def address(self) -> Address: ...
