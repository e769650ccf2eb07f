"""The names of the queues that a worker is reserved for, as users write them."""

from __future__ import annotations

from collections.abc import Collection

from dida.errors import UserError, shown
from dida.protocols.wire.declarations import is_queue_name

DEFAULT_QUEUE = "default"


def parse_queues(text: str) -> list[str]:
    """Parse a comma-separated list of queue names, such as `checkout,mail`. Raises UserError."""
    names = [name.strip() for name in text.split(",")]
    for name in names:
        if not is_queue_name(name):
            raise UserError(f"invalid queue {shown(name)}: use up to 100 letters, digits and _.:-, with commas between")
    return names


def doubt_about(queue: str, known: Collection[str]) -> str:
    """Return a warning that a reserved worker's queue may be misspelt, or an empty string if the name is known."""
    from difflib import get_close_matches

    if queue in known or queue == DEFAULT_QUEUE:
        return ""
    near = get_close_matches(queue, [*known, DEFAULT_QUEUE], n=1)
    advice = f"did you mean {near[0]}?" if near else f"if that name is right, add [queues.{queue}]"
    return f"nothing else names the queue {queue}: {advice}"
