"""Names for a replica's incarnations (one for each start or rejoin), and for their numbered streams of updates.

An **incarnation** is named `REPLICA:EPOCH`. A process draws its epoch when it starts, and appends `~N` when it rejoins
for the N-th time, as after the others have removed it. No name is used twice, so an earlier incarnation's messages are
never mistaken for new ones. On the wire and in `status`, an incarnation is called `component`.

An incarnation numbers its updates in two **streams**: plain writes (named like the incarnation), and the commits that
it coordinates (with `!` appended). A timestamp counts each stream separately. So a plain write need not wait for
commits of other keys, and "all members hold the commits up to n" is one comparison.
"""

from __future__ import annotations

COMMIT_STREAM_SUFFIX = "!"


def commit_stream(incarnation: str) -> str:
    """Return the name of the stream of the commits that `incarnation` coordinates."""
    return incarnation + COMMIT_STREAM_SUFFIX


def is_commit(stream: str) -> bool:
    """Return True if the records of `stream` are commits."""
    return stream.endswith(COMMIT_STREAM_SUFFIX)


def incarnation_of(stream: str) -> str:
    """Return the incarnation whose stream this is."""
    return stream.removesuffix(COMMIT_STREAM_SUFFIX)


def replica_of(incarnation: str) -> int | None:
    """Return the replica number in the name of an incarnation; None if there is none."""
    replica = incarnation.partition(":")[0]
    return int(replica) if replica.isdecimal() else None


def successor(incarnation: str, number: int) -> str:
    """Return the incarnation name that a process uses when it rejoins for the `number`-th time."""
    return f"{incarnation.partition('~')[0]}~{number}"
