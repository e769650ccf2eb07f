"""Makes simulated storage nodes start from checkpoints, as real nodes do once a log segment has filled up.

Invariant: a start from a checkpoint equals the replay of the whole log in every field, except for `CHECKPOINT_EXCUSES`.
The real code writes the node's log into temporary files, folds it into a checkpoint in a few steps, and recovers.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from dida.protocols.replication.views import Member
from dida.protocols.wire import grammar
from dida.storage.disk.checkpoint import Checkpoint, recover
from dida.storage.disk.log import Found, Log
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Entry
from dida.storage.replication.state.recovery import Recovered, Recovery
from tools.sweeps.simulator.excuses import CHECKPOINT_EXCUSES
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.state_fields import copy_fields, differences

MEMORY_DISK = Path("/dev/shm")


class CheckpointStarts:
    """Restores the state of a starting node from a checkpoint of its log.

    The checkpoint is built incrementally, in up to `most` stages.
    """

    def __init__(self, rng: Random, most: int, wrong: list[str]) -> None:
        self.count = 0
        """The number of starts from a checkpoint so far."""
        self._rng = rng
        self._most = most
        self._wrong = wrong

    def recover(self, node: Node, config: Config, me: Member, now: float) -> Recovered:
        """Recover a node's state through checkpoints, and report each field that differs from a full log replay."""
        recovery = Recovery(config, me, now)
        ends_with_held_records = []
        for begin, end in pairwise([0, *node.write_ends]):
            for entry in node.disk[begin:end]:
                recovery.take(entry)
            if recovery.recovered.state.held.records:
                ends_with_held_records.append(end)
        replayed = recovery.end()
        if not node.disk:
            return replayed

        ends = self._choose_ends(node.write_ends, ends_with_held_records)
        recovered = through_checkpoints(node.disk, ends, config, me, now)
        self.count += 1
        for field in differences(copy_fields(recovered, CHECKPOINT_EXCUSES), copy_fields(replayed, CHECKPOINT_EXCUSES)):
            self._wrong.append(f"{node.name} has another {field} after checkpoints at the entries {ends}")
        return recovered

    def _choose_ends(self, possible: Sequence[int], preferred: Sequence[int]) -> list[int]:
        """Randomly choose the positions at which log segments end.

        About half are taken from `preferred`. These are the rare positions at which the replica's hold-back queue is
        not empty.
        """
        ends = set()
        for _ in range(self._rng.randint(1, self._most)):
            choices = preferred if preferred and self._rng.random() < 0.5 else possible
            ends.add(self._rng.choice(choices))
        return sorted(ends)


def through_checkpoints(
    entries: Sequence[Entry], ends: Sequence[int], config: Config, me: Member, now: float
) -> Recovered:
    """Write entries to a real log, with a checkpoint at each index in `ends`, and return the recovered state."""
    with TemporaryDirectory(dir=MEMORY_DISK if MEMORY_DISK.is_dir() else None) as name:
        folder = Path(name)
        with closing(Log(folder, Found(), segment=1)) as log:  # each sync ends a segment
            for begin, end in pairwise([0, *ends]):
                log.write(grammar.encode_lines(entries[begin:end]))
                log.sync()
                with closing(Checkpoint(folder, Config(), Member("", 0, "", ""), 0.0)) as checkpoint:
                    checkpoint.advance(log.start)
            log.write(grammar.encode_lines(entries[max(ends, default=0) :]))
        return recover(folder, config, me, now)[0]
