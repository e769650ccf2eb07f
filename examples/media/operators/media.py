"""A media pipeline. The recording is a `dida.Blob`, which streams. Its clips are plain `bytes`, however large."""

import hashlib
import random
import tempfile

import dida

MIB = 2**20
NEGATIVE = bytes(reversed(range(256)))


@dida.task(retries=3)
def record(ctx: dida.Context, mib: int) -> dida.Blob:
    """Stand in for a camera."""
    noise = random.Random(mib)
    with tempfile.TemporaryFile() as file:
        for _ in range(mib):
            file.write(noise.randbytes(MIB))
        file.seek(0)
        return ctx.blobs.put(file)


@dida.task(retries=3)
def cut(recording: dida.Blob, start: int, size: int) -> bytes:
    with recording.open() as stream:
        stream.seek(start)
        return stream.read(size)


@dida.task(retries=3)
def invert(clip: bytes) -> bytes:
    return clip.translate(NEGATIVE)


@dida.task(retries=3)
def join(ctx: dida.Context, clips: list[bytes]) -> dida.Blob:
    return ctx.blobs.put(b"".join(clips))


@dida.task(retries=3)
def checksum(file: dida.Blob) -> str:
    digest = hashlib.sha256()
    with file.open() as stream:
        while chunk := stream.read(MIB):
            digest.update(chunk)
    return digest.hexdigest()[:12]


@dida.flow
async def trailer(flow: dida.Flow, recording_mib: int = 1024, clip_mib: int = 50, clips: int = 3) -> dict[str, str]:
    recording = await flow.call(record, recording_mib)
    starts = [number * recording.size // clips for number in range(clips)]
    originals = [await flow.call(cut, recording, start, clip_mib * MIB) for start in starts]
    negatives = await flow.map(invert, originals)
    result = await flow.call(join, negatives)
    return {"recording": await flow.call(checksum, recording), "trailer": await flow.call(checksum, result)}
