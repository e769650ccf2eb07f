"""What the tests of two-phase commit share."""

from __future__ import annotations

from typing import Any

from dida.protocols.wire.messages import UpdateIf, Write
from tests.support.simnet import Hand

KEY_AT = 2
"""The home of the key that these tests use, mostly."""


def cluster(count: int = 3, **config: Any) -> tuple[Hand, str]:
    """A cluster, and a key at home on replica 2 with the value `a`, everywhere."""
    hand = Hand(count, **config)
    key = hand.key_at(KEY_AT)
    hand.answer(1, Write(key, "a"))
    assert hand.run(2.0 + 2 * hand.config.gossip_delay, hand.quiet)
    return hand, key


def update(key: str, old: str, new: str, number: int = 1, **rest: Any) -> UpdateIf:
    return UpdateIf(key, old, new, **{"id": f"{new}:{number}", "retry": False, **rest})
