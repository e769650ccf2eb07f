"""The workload of each seed. The stored counts of all releases must be recorded again if this changes."""

from random import Random
from typing import NamedTuple

SEEDS = range(300)
DISKS = {"none": 0, "roomy": 100_000, "small": 768, "tight idle": 100_000, "tight busy": 100_000}
"""The size of the blob store's disk, in MiB."""
TIGHT = 256
"""The MiB that are left on a tight disk, either for 20 idle seconds before the last batch or also during it."""
SIZES = (200, 2_000, 5_000, 60_000, 60_000, 400_000)


class Batch(NamedTuple):
    """Runs of one kind, which end at a steady rate."""

    sizes: list[int]
    """The sizes of results, and of the inputs of failures."""
    noise: float = 1
    """The part of each value that is random. The rest compresses to nothing."""
    failure_share: float = 0
    calls: int = 0
    """The number of calls that each run makes."""
    volume: float = 1
    """Its bytes, as a multiple of the room for outcomes."""
    rate: int = 24
    """In MiB a second."""
    pause: int = 0
    """The idle seconds after it."""
    restart: bool = False
    """True if the leader restarts after it."""


class Workload(NamedTuple):
    disk: str
    batches: list[Batch]


FILLERS = (
    {"sizes": [20_000], "failure_share": 1, "volume": 0.9},  # the rows, with failures
    {"sizes": [2_000], "failure_share": 0, "volume": 1.6},  # the packs, with many runs
    {"sizes": [60_000], "failure_share": 0, "volume": 2},  # the packs, with few runs
    {"sizes": [400_000], "failure_share": 0, "volume": 10},  # the store
)
CHOSEN = {
    # The store fills beside full packs.
    180: Workload("roomy", [Batch([2_000], volume=1.6), Batch([60_000], volume=20)]),
    # Moving lags behind old results.
    181: Workload("tight busy", [Batch([400_000], volume=10, pause=7200), Batch([400_000], volume=1.5)]),
    # The results compress well.
    182: Workload("small", [Batch([60_000], volume=2), Batch([60_000], noise=0, volume=8)]),
}


def workload(seed: int) -> Workload:
    """Return a seed's workload. In two of three, the first batch fills something."""
    if seed in CHOSEN:
        return CHOSEN[seed]

    random = Random(seed)
    batches = [_random_batch(random) for _ in range(random.choice([2, 2, 2, 3]))]
    if seed % 3:
        batches[0] = batches[0]._replace(noise=1, calls=0, **FILLERS[seed % len(FILLERS)])
    return Workload(list(DISKS)[seed % len(DISKS)], batches)


def _random_batch(random: Random) -> Batch:
    return Batch(
        sizes=random.sample(SIZES, random.choice([1, 1, 2])),
        noise=random.choice([1, 1, 0.25, 0]),
        failure_share=random.choice([0, 0, 0, 0.1, 0.5, 1]),
        calls=random.choice([0, 0, 0, 0, 3]),
        volume=random.choice([0.3, 0.9, 1.5, 1.5, 4, 20]),
        rate=random.choice([6, 24]),
        pause=random.choice([0, 0, 7200]),
        restart=random.choice([False, False, True]),
    )
