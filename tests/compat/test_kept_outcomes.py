"""When the room for outcomes is full, this code keeps about as many as each earlier release did.

`kept_outcomes/` has the counts of those releases for the workloads of `tools.sweeps.retention`. Its file `accepted.csv`
lists the workloads that keep clearly fewer successes, with what they must still keep. In most of them, 0.9.0 took more
than a quarter of a small disk.
"""

import csv
from pathlib import Path

import pytest

from tools.sweeps.retention.leader import ROOM
from tools.sweeps.retention.sweep import Kept, play
from tools.sweeps.retention.workloads import CHOSEN, SEEDS, workload

COUNTS = Path(__file__).with_name("kept_outcomes")
SAMPLE = {*range(15), 33, 68, 97, 116, 139, *CHOSEN}
"""The seeds that CI plays. All of them take three minutes."""


def read(file):
    _, *rows = csv.reader(file.read_text().splitlines())
    return {int(seed): Kept(*map(int, counts)) for seed, *counts in rows}


RELEASES = {file.stem: read(file) for file in sorted(COUNTS.glob("[0-9]*.csv"))}
ACCEPTED = read(COUNTS / "accepted.csv")


def losses(seed, kept):
    """Return each release and count of which `kept` lacks more than a tenth, and more than three runs."""
    return {
        (release, name)
        for release, counts in RELEASES.items()
        for name, new, old in zip(Kept._fields, kept, counts[seed], strict=True)
        if new < 0.9 * old and new < old - 3
    }


@pytest.mark.parametrize(
    "seed", [seed if seed in SAMPLE else pytest.param(seed, marks=pytest.mark.release) for seed in SEEDS]
)
def test_a_workload_keeps_what_the_releases_kept(seed):
    kept, peak_row_bytes, has_filled_disk = play(seed)
    accepted = losses(seed, ACCEPTED[seed]) if seed in ACCEPTED else set()
    assert losses(seed, kept) == accepted, workload(seed)
    for _, name in accepted:
        assert getattr(kept, name) >= 0.9 * getattr(ACCEPTED[seed], name)
    assert peak_row_bytes <= 1.5 * ROOM
    assert not has_filled_disk


def test_no_loss_of_failures_is_accepted():
    names = {name for seed, kept in ACCEPTED.items() for _, name in losses(seed, kept)}
    assert names == {"successes", "newest"}
