"""Plays the workloads. To record a release's counts, run this in its source tree:

python -m tools.sweeps.retention.sweep > tests/compat/kept_outcomes/VERSION.csv
"""

import csv
import sys
from base64 import b64encode
from functools import cache, partial
from random import Random
from typing import NamedTuple

from tools.sweeps.retention.leader import ROOM, SCALE, SCALED_MIB, TICK, Disk, Leader, scaled_leader
from tools.sweeps.retention.workloads import DISKS, SEEDS, TIGHT, Batch, workload

MAX_RUNS = 110_000 / SCALE
"""The most runs of one batch, with their calls."""
ROW_BYTES = 600


class Kept(NamedTuple):
    """The runs that can be read after a workload. Calls are not counted, since they are dropped first."""

    successes: int
    failures: int
    newest: int
    """The successes of the last batch."""


class Result(NamedTuple):
    kept: Kept
    peak_row_bytes: int
    has_filled_disk: bool


def play(seed: int) -> Result:
    """Play one workload."""
    kind, batches = workload(seed)
    random, disk = Random(seed), Disk(DISKS[kind] * SCALED_MIB)
    successes, failures = [], []
    with scaled_leader(disk) as leader:
        for batch in batches:
            if kind.startswith("tight") and batch is batches[-1]:
                _tighten(leader, disk, is_lasting=kind == "tight busy")
            newest, failed = _play_batch(leader, batch, random)
            successes += newest
            failures += failed
        leader.wait(40, step=1)

        kept = Kept(*(sum(map(leader.is_readable, runs)) for runs in (successes, failures, newest)))
        return Result(kept, leader.peak_row_bytes, disk.has_filled)


def _tighten(leader: Leader, disk: Disk, is_lasting: bool) -> None:
    size = disk.size
    disk.size = disk.used + TIGHT * SCALED_MIB
    leader.wait(20)
    if not is_lasting:
        disk.size = size
        leader.wait(10)


def _play_batch(leader: Leader, batch: Batch, random: Random) -> tuple[list[str], list[str]]:
    """Return the ids of its successes and of its failures."""
    successes, failures = [], []
    total_runs = total_bytes = 0
    seconds = 0.0
    while total_bytes < batch.volume * ROOM and total_runs < MAX_RUNS:
        size = random.choice(batch.sizes)
        new_value = partial(_text, random, size, batch.noise)
        if random.random() < batch.failure_share:
            failures.append(leader.fail(new_value()))
            runs = 1
        else:
            successes.append(leader.succeed(new_value, batch.calls))
            runs = 1 + batch.calls

        added = (size + ROW_BYTES) * runs
        total_runs += runs
        total_bytes += added
        seconds = seconds % TICK + added / (batch.rate * SCALED_MIB)
        leader.wait(seconds)

    leader.wait(10)
    if batch.restart:
        leader.restart()
    leader.wait(batch.pause, step=600)
    return successes, failures


@cache
def _letters(noise: float) -> str:
    source = b64encode(Random(0).randbytes(3 * 2**20)).decode()
    return "".join(source[at : at + int(200 * noise)].ljust(200) for at in range(0, len(source), 200))


def _text(random: Random, size: int, noise: float) -> str:
    source = _letters(noise)
    start = random.randrange(len(source) - size)
    return f"{random.getrandbits(64):016x}" + source[start : start + size]


if __name__ == "__main__":
    table = csv.writer(sys.stdout, lineterminator="\n")
    table.writerow(["seed", *Kept._fields])
    table.writerows([seed, *play(seed).kept] for seed in SEEDS)
