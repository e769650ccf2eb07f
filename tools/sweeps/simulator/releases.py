"""Mixed releases: schedulers of the previous ledger format, which are upgraded or rolled back while it is in use.

Such a scheduler runs today's code with the differences that matter to the others. It says that it knows that format, it
never raises it, and it refuses to lead a ledger of a later one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random

from dida.protocols.wire.live import LEDGER_FORMAT, PREVIOUS_FORMAT
from dida.scheduler.ledger.leading.succession import Leader
from tools.sweeps.simulator.scheduler import MARKER, Scheduler, World, needs_new_format

ROLLED_BACK_FOR = (1.0, 6.0)
"""The range of seconds for which a rolled-back scheduler runs the old release, unless the faults end first."""


class Releases:
    """Upgrades or rolls back schedulers as planned. Raises AssertionError if a leader uses the wrong ledger format."""

    def __init__(self, world: World, rng: Random, kill: Callable[[Scheduler], None]) -> None:
        self._world = world
        self._plan = world.plan
        self._rng = rng
        self._kill = kill
        self._never_upgraded: set[str] = set()
        self._formats: dict[str, int] = {}
        """The newest ledger format that each leader knows, by its incarnation."""
        self._has_marker = False

    def begin(self, schedulers: Sequence[Scheduler]) -> None:
        """Schedule the plan's upgrades or rollback. Call this before the schedulers start."""
        rng, at, faults = self._rng, self._world.cluster.at, self._plan.faults
        if self._plan.releases == "upgrade":
            for scheduler in rng.sample(schedulers, rng.randint(1, len(schedulers))):
                scheduler.installed_format = PREVIOUS_FORMAT
                self._never_upgraded.add(scheduler.name)
                at(rng.uniform(0, 0.8 * faults), partial(self._install, scheduler, LEDGER_FORMAT))
        elif self._plan.releases == "rollback":
            scheduler, time = rng.choice(schedulers), rng.uniform(0, 0.6 * faults)
            at(time, partial(self._install, scheduler, PREVIOUS_FORMAT))
            at(min(faults, time + rng.uniform(*ROLLED_BACK_FOR)), partial(self._install, scheduler, LEDGER_FORMAT))

    def _install(self, scheduler: Scheduler, format: int) -> None:
        self._world.cluster.say(f"{scheduler.name} GETS THE RELEASE of format {format}")
        scheduler.installed_format = format
        self._never_upgraded.discard(scheduler.name)
        if scheduler.alive:
            self._kill(scheduler)

    def on_proposal(self, leader: Leader) -> None:
        """Record a leader's format when it proposes a batch, since its release may change before the commit is seen."""
        self._formats.setdefault(leader.life, self._world.schedulers[leader.url].format)

    def on_commit(self, leader: Leader, writes: Mapping[str, str | None]) -> None:
        """Check that a committed batch switches the ledger format safely.

        The row `MARKER` announces the new format. No row may use the new format before the marker is stored. After
        that, no leader of the old release may write.
        """
        if writes and self._formats[leader.life] < LEDGER_FORMAT:
            assert not self._has_marker, f"{leader.url} is too old, and leads after the marker row"
        marker = writes.get(MARKER, "")
        assert marker is not None, "the marker row is deleted"
        if marker and needs_new_format(MARKER, marker):
            assert not self._never_upgraded, f"the format has risen before {min(self._never_upgraded)} was upgraded"
            self._has_marker = True
        if not self._has_marker:
            assert leader.format < LEDGER_FORMAT, "the format has risen without the marker row"
            for key, text in writes.items():
                assert not (text and needs_new_format(key, text)), f"{key} is stored before the marker row"
