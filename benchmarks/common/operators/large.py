"""Steps that pass large values and stream files."""

import os
import tempfile
from functools import cache

import dida

MIB = 2**20


@cache
def _noise(mib: int) -> bytes:
    return os.urandom(mib * MIB - 16)


@dida.operator
def produce(mib: int) -> bytes:
    return os.urandom(16) + _noise(mib)  # a content that the store has would not be written


@dida.operator
def consume(value: bytes) -> int:
    return len(value)


@dida.operator
def stream(ctx: dida.Context, mib: int) -> int:
    with tempfile.TemporaryFile() as file:
        file.write(os.urandom(16))
        file.truncate(mib * MIB)
        file.seek(0)
        blob = ctx.blobs.put(file)
    with blob.open() as content:
        return sum(map(len, iter(lambda: content.read(MIB), b"")))
