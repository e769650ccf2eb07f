"""Reads a runner's reply to a turn that has a value of the wrong type or size.

A flow's code can cause such a reply, so it becomes that flow's problem, and the runner goes on with its other work.
"""

from __future__ import annotations

from typing import Any

import msgspec

from dida.errors import BadRequest
from dida.protocols.wire.flows import Turned
from dida.protocols.wire.grammar import structure
from dida.worker.runner import messages as m


class _Unchecked(m.Message, tag=m.TurnTaken.__struct_config__.tag):
    turned: dict[str, Any]


def decode_invalid_turn(line: bytes) -> m.TurnTaken:
    """Decode a line that has failed validation. Raises msgspec.DecodeError unless it is the reply to a turn."""
    message = msgspec.json.decode(line, type=_Unchecked)
    try:
        turned = structure(message.turned, Turned)
    except BadRequest as error:
        kept = {name: value for name, value in message.turned.items() if name in ("printed", "time")}
        problem = f"could not be run ({error.code}: {' '.join(error.words)})"
        turned = structure({**kept, "problem": problem}, Turned)
    return m.TurnTaken(message.id, turned)
