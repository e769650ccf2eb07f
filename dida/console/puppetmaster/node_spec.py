"""The id, role and address by which the puppetmaster describes a node."""

from __future__ import annotations

from typing import Protocol

from dida.base.addresses import Address


class NodeSpec(Protocol):
    """The id, role and address of a node. For some roles, it also has `gossip_delay` or `mode`.

    It is either the command that starts the node, or the description of a node that was found running.
    """

    @property
    def id(self) -> str: ...
    @property
    def role(self) -> str: ...
    @property
    def address(self) -> Address: ...
