"""Keeps `fair` and `per_key_rate` from a scheduler that would ignore them."""

from __future__ import annotations

from dida.client.effects import Call
from dida.client.leader_calls import LeaderCalls
from dida.errors import BadRequest
from dida.protocols.wire.durable import ChangeQueue, ListQueues
from dida.protocols.wire.live import NEEDS_UPGRADE, SHARING_FORMAT
from dida.protocols.wire.messages import Status


def check_limits_known(talk: LeaderCalls, change: ChangeQueue) -> Call[None]:
    """Raise BadRequest if the leader is too old for a limit that the request sets. Removing one needs nothing."""
    if not change.sharing_limit:
        return
    status = (yield from talk.ask_leader(Status())).object
    if status.get("leading") is False and status.get("format", 0) >= SHARING_FORMAT:
        yield from talk.ask_leader(ListQueues())  # a standby answers `status` itself, but redirects this
        status = (yield from talk.ask_leader(Status())).object
    if status.get("format", 0) < SHARING_FORMAT:
        raise BadRequest(NEEDS_UPGRADE.format(change.sharing_limit))
