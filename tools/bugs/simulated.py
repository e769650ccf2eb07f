"""The measure of the simulator: how many seeds it needs to find each deliberate bug."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Collection, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed

from tools.bugs.deliberate import Bug
from tools.bugs.disks import DISK_BUGS
from tools.bugs.ledger import LEDGER_BUGS
from tools.bugs.packs import PACK_BUGS
from tools.bugs.refusals import REFUSAL_BUGS
from tools.bugs.relay import RELAY_BUGS
from tools.bugs.removals import ROOT
from tools.bugs.replication import REPLICATION_BUGS
from tools.bugs.scheduler import SCHEDULER_BUGS
from tools.bugs.slowness import SLOWNESS_BUGS
from tools.bugs.tasks import TASK_BUGS
from tools.bugs.transactions import TRANSACTION_BUGS
from tools.release.stages import git
from tools.sweeps.simulator.scenario import plan_of

MOST = 2000
"""Seeds within which each must be found."""
CHECKERS = ("tools/sweeps/simulator/", "tools/sweeps/relay.py")
BUGS = (
    *PACK_BUGS,
    *RELAY_BUGS,
    *REFUSAL_BUGS,
    *TASK_BUGS,
    *SLOWNESS_BUGS,
    *LEDGER_BUGS,
    *SCHEDULER_BUGS,
    *TRANSACTION_BUGS,
    *DISK_BUGS,
    *REPLICATION_BUGS,
)
"""Those with the longest simulations come first, so that no process is left alone with one at the end."""


class BrokenPatch(Exception):
    """A deliberate bug raised an exception instead of being caught by an invariant or a checker."""


def seeds_needed(bug: Bug, most: int = MOST) -> tuple[int, str] | None:
    """How many seeds until the simulator finds the bug, and what it says; None when it does not.

    A seed that fails without the bug, too, has not found it, and is named on standard error. Raises BrokenPatch.
    """
    for seed in range(most):
        plan = plan_of(seed, {"tellers": "0", "durable": "0", **bug.plan})
        with bug.in_force():
            wrong = bug.simulation(seed, plan=plan).run()
        if wrong:
            anyway = bug.simulation(seed, plan=plan).run()
            if not anyway:
                if wrong[-1].startswith("a bug: "):
                    raise BrokenPatch(f"BROKEN PATCH, seed {seed}: {wrong[-1]}")
                return seed + 1, wrong[0]
            sys.stderr.write(f"seed {seed} with the plan of {bug.name!r} fails without it: {anyway[0]}\n")
    return None


def _measure(number: int, most: int) -> tuple[bool, str]:
    bug = BUGS[number]
    try:
        found = seeds_needed(bug, most)
    except BrokenPatch as problem:
        return False, f"{bug.name}: {problem}"
    if found is None:
        return False, f"{bug.name}: not found in {most} seeds"
    seeds, finding = found
    return True, f"{bug.name}: in {seeds} seeds, {finding[:110]}"


def is_affected(bug: Bug, changed: Collection[str]) -> bool:
    """Return True if one of those files has a rule that the bug breaks, or may have the check that finds it."""
    if any(name.startswith(CHECKERS) for name in changed):
        return True
    owners = [each for owner, _, _ in bug.patches for each in getattr(owner, "__mro__", [owner])]
    files = {getattr(inspect.getmodule(owner), "__file__", None) for owner in owners}
    return any(str(ROOT / name) in files for name in changed)


def check(like: str, jobs: int, most: int | None, since: str = "") -> Iterator[tuple[bool, str]]:
    """Yield for each bug with that text in its name whether the simulator finds it, and a line about it."""
    chosen = [number for number, bug in enumerate(BUGS) if like in bug.name]
    if since:
        changed = git(ROOT, "diff", "--name-only", since, "--").splitlines()
        chosen = [number for number in chosen if is_affected(BUGS[number], changed)]
    with ProcessPoolExecutor(jobs) as pool:
        for done in as_completed([pool.submit(_measure, number, most or MOST) for number in chosen]):
            yield done.result()
