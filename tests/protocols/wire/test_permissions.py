"""What a client needs for each verb."""

from __future__ import annotations

import pytest

from dida.base.permissions import Permission
from dida.protocols.replication.messages import PEER
from dida.protocols.replication.peers import INTRODUCTIONS
from dida.protocols.wire.messages import Request
from tools.manual.tables import NODES


@pytest.mark.parametrize(
    "kind",
    sorted({*INTRODUCTIONS, *PEER, *(kind for verbs in NODES.values() for kind in verbs.values())}, key=str),
    ids=str,
)
def test_every_verb_names_its_permission(kind: type[Request]) -> None:
    assert isinstance(kind.permission, Permission)


def test_who_may_disturb_nodes() -> None:
    """Administrators: whatever ends, pauses or slows a node, or begins one."""
    disturbing = {"crash", "drain", "start", "slow", "stop", "pause", "resume", "debug"}
    for verbs in NODES.values():
        found = {kind.permission for verb, kind in verbs.items() if verb in disturbing and kind not in PEER}
        assert found == {Permission.ADMIN}
