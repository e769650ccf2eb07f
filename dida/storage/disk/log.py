"""The write-ahead log of a storage node: frames in segments, in one order for all that the node must not forget.

A *position* counts the bytes of the log since its beginning, over all segments; the file of a segment is named by the
position at which it begins. A frame has, beside its content, its position and a *mark*: up to there the log was synced
when the frame was written. So a bad frame below a mark is rot. Above all marks the first bad frame is where a crash
tore the log, and what follows it counts for nothing: pages are written in any order.

A segment begins with a frame whose content stands for everything from its mark on. After a roll-over that is nothing
else. After a start it is what was read beyond the highest mark: that may never have reached the disk, and syncing the
old pages again would prove nothing. A segment whose first frame is torn does not count.

Contents are lines, whole ones: joined, they are a content again. The methods block.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from errno import ENOENT, ENOSPC
from pathlib import Path
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from dida.base.file_modes import PRIVATE_FILE, private
from dida.base.fsync import sync_file
from dida.base.ownership import open_file
from dida.storage.disk.folder import is_still_there, sync_folder

HEADER = Struct("<IIQQ")
"""CRC of all that follows, length of the content, position, mark."""
UNCHECKED = 4
"""Bytes of the header that the CRC does not cover."""
ALIGNMENT = 8
"""Frames begin at multiples of it."""
PREFIX = "log-"
SEGMENT_NAME = re.compile(PREFIX + "[0-9a-f]{16}")
NEWEST = "newest"
"""The file with the name of the newest segment, of which no other shows that it is missing. It may lag behind."""
SEGMENT = 2**24
"""Size from which on a segment is followed by another one, in bytes."""


class Rot(Exception):
    """Something that was synced can't be read any more; the text says where."""


class Frame(NamedTuple):
    """A frame that was read."""

    position: int
    end: int
    """The position of the next one."""
    mark: int
    content: bytes


class Found(NamedTuple):
    """What a log has after a stop, or a crash."""

    content: bytes = b""
    """All that was synced for certain, unless that has been replayed already."""
    beyond: bytes = b""
    """What follows. It may not be on the disk."""
    mark: int = 0
    """Where that begins."""
    end: int = 0
    """The position behind all segments."""


def encode(position: int, mark: int, content: bytes) -> bytes:
    """Return a frame, filled up to the alignment."""
    header = HEADER.pack(0, len(content), position, mark)[UNCHECKED:]
    checksum = crc32(content, crc32(header)).to_bytes(UNCHECKED, "little")
    return b"".join((checksum, header, content, bytes(-(HEADER.size + len(content)) % ALIGNMENT)))


def decode(data: bytes, start: int, position: int) -> Frame | None:
    """Return the frame at `position` in a segment that begins at `start`; None if there is no good one."""
    at = position - start
    if at + HEADER.size > len(data):
        return None
    crc, length, found, mark = HEADER.unpack_from(data, at)
    end = at + HEADER.size + length
    if found != position or end > len(data) or crc32(memoryview(data)[at + UNCHECKED : end]) != crc:
        return None
    return Frame(position, start + end + -end % ALIGNMENT, mark, data[at + HEADER.size : end])


def frames(data: bytes, start: int, position: int) -> Iterator[Frame]:
    """Return the frames from a position on, up to the first bad one."""
    while (frame := decode(data, start, position)) is not None:
        yield frame
        position = frame.end


def later_mark(data: bytes, start: int, position: int) -> int:
    """Return the highest mark of the good frames behind a bad one at `position`; 0 if there are none."""
    found = 0
    for at in range(position - start + ALIGNMENT, len(data) - HEADER.size + 1, ALIGNMENT):
        if int.from_bytes(data[at + 8 : at + 16], "little") == start + at:
            frame = decode(data, start, start + at)
            found = max(found, frame.mark if frame is not None else 0)
    return found


def segments(folder: Path) -> list[int]:
    """Return the positions at which the segments in a folder begin, in their order."""
    return sorted(int(name[len(PREFIX) :], 16) for name in os.listdir(folder) if SEGMENT_NAME.fullmatch(name))


def path_of(folder: Path, start: int) -> Path:
    """Return the file of the segment that begins at `start`."""
    return folder / f"{PREFIX}{start:016x}"


def _newest(folder: Path) -> int:
    """Return the position of the newest segment that is known to have been made; -1 if none is."""
    try:
        name = (folder / NEWEST).read_text(errors="replace")
    except FileNotFoundError:
        return -1
    return int(name[len(PREFIX) :], 16) if SEGMENT_NAME.fullmatch(name) else -1


def backlog(folder: Path) -> int:
    """Return the bytes of the full segments, which wait for a checkpoint to take them in."""
    starts = segments(folder)
    return starts[-1] - starts[0] if starts else 0


class Survey(NamedTuple):
    """Which frames of a log count. It reads one segment at a time, however long the log is."""

    folder: Path
    ends: dict[int, int]
    """For the start of each segment, the position behind its last frame that counts."""
    mark: int
    """Up to there the log was synced for certain."""
    end: int
    """The position behind all segments."""

    def content(self, start: int, since: int = 0, upto: int | None = None) -> bytes:
        """Return the contents of a segment's frames that count, or only of those between two positions."""
        upto = self.ends[start] if upto is None else min(upto, self.ends[start])
        if max(start, since) >= upto:
            return b""
        found = frames(path_of(self.folder, start).read_bytes(), start, start)
        return b"".join(frame.content for frame in found if since <= frame.position < upto)

    def newest_first(self) -> Iterator[Frame]:
        """Yield the frames that count, from the end of the log."""
        for start, end in reversed(self.ends.items()):
            found = frames(path_of(self.folder, start).read_bytes(), start, start)
            yield from reversed([frame for frame in found if frame.position < end])

    def synced(self) -> Iterator[bytes]:
        """Yield what each segment has below the mark."""
        return (self.content(start, upto=self.mark) for start in self.ends)

    def beyond(self) -> bytes:
        """Return what follows the mark. That is at most a segment's worth, since a full one is synced."""
        return b"".join(self.content(start, since=self.mark) for start in self.ends)


def survey(folder: Path, since: int = 0, upto: int | None = None) -> Survey:
    """Check the log in a folder from the segment `since` on; what is before that is known to be synced.

    `upto` is the segment that a running node writes to: only those before it count. Raises Rot if something is missing
    that was synced.
    """
    ends: dict[int, int] = {}
    mark, end = since, 0
    bad: list[tuple[int, str]] = []
    """Where segments can't be read any further, and how to say that."""
    newest = _newest(folder)
    starts = segments(folder)
    if newest > max(starts, default=-1):
        raise Rot(f"{path_of(folder, newest)} is missing")
    if since and since not in starts:
        raise Rot(f"{path_of(folder, since)} is missing")
    for start in starts:
        if start < since:
            continue
        if start != max(end, since):
            raise Rot(f"{path_of(folder, max(end, since))} is missing")
        if upto is not None and start > upto:
            break
        path = path_of(folder, start)
        data = path.read_bytes()
        position = start
        for frame in frames(data, start, start):
            if position == start:
                ends = {earlier: min(its_end, frame.mark) for earlier, its_end in ends.items()}
                bad = [each for each in bad if each[0] < frame.mark]
            mark, position = max(mark, frame.mark), frame.end
        if start != upto:
            ends[start] = position
        bad.append((position, f"{path} from byte {position - start} on"))
        mark = max(mark, later_mark(data, start, position))
        end = start + max(len(data) + -len(data) % ALIGNMENT, ALIGNMENT)
    for position, where in bad:
        if position < mark:
            raise Rot(f"{where} can't be read")
    return Survey(folder, ends, mark, end)


def read(folder: Path, since: int = 0, upto: int | None = None) -> Found:
    """Return all that `survey` finds at once. Raises Rot."""
    found = survey(folder, since, upto)
    return Found(b"".join(found.synced()), found.beyond(), found.mark, found.end)


def truncate(folder: Path, position: int) -> None:
    """Remove the frame at `position` and all later ones from a log that nobody writes to. Raises OSError.

    It works from the end, so a crash leaves the log as it was at some earlier time.
    """
    (folder / NEWEST).unlink(missing_ok=True)
    sync_folder(folder)

    starts = segments(folder)
    while starts[-1] > position:
        path_of(folder, starts.pop()).unlink()
        sync_folder(folder)

    with open(path_of(folder, starts[-1]), "r+b", opener=private) as segment:
        segment.truncate(position - starts[-1])
        sync_file(segment.fileno())


class Log:
    """The log of a running node, in a new segment that goes on from what was `found`. One thread at a time uses it."""

    def __init__(
        self, folder: Path, found: Found, segment: int = SEGMENT, on_full: Callable[[], bool] = lambda: False
    ) -> None:
        """`on_full` makes room when the disk is full, and returns True; False if it can't."""
        self.start = 0
        """The position at which the segment begins."""
        self.mark = found.mark
        """Up to there all is synced."""
        self.end = found.end
        self._folder = folder
        self._segment = segment
        self._on_full = on_full
        for start in segments(folder)[-1:]:  # where it ends tells whether the next one is missing
            with path_of(folder, start).open("rb") as last:
                sync_file(last.fileno())
        self._open()
        self.write(found.beyond)
        self.sync()

    def _open(self) -> None:
        self.start = self.end
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        self._path = path_of(self._folder, self.start)
        self._file = self._with_room(open_file, self._path, flags, PRIVATE_FILE)
        self._opened = os.fstat(self._file)
        sync_folder(self._folder)
        with suppress(OSError), open(self._folder / NEWEST, "w", opener=private) as newest:  # no reason to end
            newest.write(self._path.name)

    def _with_room(self, call: Callable[..., int], *arguments: object) -> int:
        """Make a system call; again if the disk is full, and room can be made."""
        while True:
            try:
                return call(*arguments)
            except OSError as problem:
                if problem.errno != ENOSPC or not self._on_full():
                    raise

    def write(self, content: bytes) -> int:
        """Append a frame; return the position up to which the log must be synced for it. Raises OSError."""
        frame = memoryview(encode(self.end, self.mark, content))
        self.end += len(frame)
        while frame:
            frame = frame[self._with_room(os.write, self._file, frame) :]
        self._ends_with_content = content != b""
        return self.end

    @property
    def unmarked(self) -> bool:
        """True if the last content is synced, and no frame says so: an empty one would."""
        return self._ends_with_content and self.mark == self.end

    def sync(self) -> None:
        """Have all that was written survive a loss of power. After an OSError the log can't be used any more."""
        sync_file(self._file, data_only=True)
        if not is_still_there(self._path, self._opened):
            raise FileNotFoundError(ENOENT, f"{self._path} was removed")
        self.mark = self.end
        if self.full:
            os.close(self._file)
            self._open()

    @property
    def full(self) -> bool:
        """True if the segment ends with the next sync."""
        return self.end - self.start >= self._segment

    def close(self) -> None:
        """Close the file; what was not synced may be lost."""
        os.close(self._file)
