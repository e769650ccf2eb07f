"""Thread-safe wrappers for msgspec's typed decoding.

When msgspec first meets a class, it caches a description of the fields on that class before the description is
complete. A second thread that decodes the same class at that moment follows a null pointer, and the process dies. So
each type is described under one lock before it is used.
"""

from __future__ import annotations

import os
from functools import lru_cache
from threading import RLock
from typing import TYPE_CHECKING, Any

import msgspec

__all__ = ["convert", "decode", "decoder", "prepare"]

_describing = RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_describing.acquire, after_in_parent=_describing.release, after_in_child=_describing.release
    )


@lru_cache(maxsize=1024)
def prepare(shape: Any) -> None:
    """Make msgspec build and cache its description of a type, including nested types, under the lock."""
    with _describing:
        msgspec.msgpack.Decoder(shape)


if TYPE_CHECKING:
    convert = msgspec.convert
    decode = msgspec.json.decode
    decoder = msgspec.json.Decoder
else:

    def convert(value: Any, shape: Any, **options: Any) -> Any:
        """Call `msgspec.convert`."""
        prepare(shape)
        return msgspec.convert(value, shape, **options)

    def decode(text: bytes | str, **options: Any) -> Any:
        """Call `msgspec.json.decode`."""
        prepare(options["type"])
        return msgspec.json.decode(text, **options)

    def decoder(shape: Any, **options: Any) -> msgspec.json.Decoder[Any]:
        """Return a `msgspec.json.Decoder`."""
        with _describing:
            return msgspec.json.Decoder(shape, **options)
