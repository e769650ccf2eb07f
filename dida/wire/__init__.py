"""The line protocol as values: its grammar, and the messages that every node and every client knows.

No Twisted, clock, file or socket is used here; `dida.protocols` carries the bytes.
"""

from importlib import import_module
from typing import Any

_GRAMMAR = (
    "HIGHEST_LIMIT LONGEST_LINE MAX_LINE MAX_TAG LineBuffer "
    "as_meant decode decode_reply encode encode_object encode_reply quote tag_of"
)


def __getattr__(name: str) -> Any:
    """In the first release `dida.wire` was the module that is now `dida.wire.grammar`."""
    if name not in _GRAMMAR.split():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("dida.wire.grammar"), name)
