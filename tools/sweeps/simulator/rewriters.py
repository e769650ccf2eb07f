"""Clients that delete records and write them again with plain writes, as a cache does. No other client mixes the two.

They retry nothing, and have no checker of their own: the invariants must hold, and the replicas must end equal.
"""

from __future__ import annotations

from itertools import count
from random import Random
from typing import Any

from dida import errors
from dida.base.timestamps import Timestamp, merged
from dida.protocols.wire.messages import Delete, Error, Reply, Request, Write
from tools.sweeps.simulator.network import Cluster

REWRITE = "rewrite"
"""The first element of the rewriters' request tokens."""
MEAN_PAUSE_SECONDS = 0.015
DELETION_SHARE = 0.4
DEPENDENT_SHARE = 0.8
"""The share of the requests that causally depend on all updates that the clients have seen."""


class Rewriters:
    """Clients that write and delete random keys.

    They share one causal timestamp, so most writes depend on a write that another node has accepted.
    """

    def __init__(self, cluster: Cluster, keys: list[str], rng: Random) -> None:
        self._cluster = cluster
        self._keys = keys
        self._rng = rng
        self._numbers = count()
        self._after: Timestamp = {}
        self._is_stopped = False

    def begin(self) -> None:
        """Send requests until `stop`, without waiting for their replies."""
        if self._keys:
            self._send()

    def stop(self) -> None:
        self._is_stopped = True

    def _send(self) -> None:
        if self._is_stopped:
            return
        rng, number = self._rng, next(self._numbers)
        key = rng.choice(self._keys)
        after = self._after if rng.random() < DEPENDENT_SHARE else {}
        request: Request = Write(key, f"w{number}", after=after)
        if rng.random() < DELETION_SHARE:
            request = Delete(key, after=after)

        self._cluster.ask(rng.choice(list(self._cluster.nodes)), request, (REWRITE, number))
        self._cluster.at(rng.expovariate(1 / MEAN_PAUSE_SECONDS), self._send)

    def on_reply(self, token: Any, reply: Reply) -> None:
        if isinstance(reply, Error) and reply.code == errors.LOST_UPDATE:
            self._after = {}
        else:
            self._after = merged(self._after, reply.object.get("after", {}))
