"""Play seeds, print the smallest case for each property that fails, and exit with 1 if there is one.

python -m tools.sweeps.workflows 0-499
python -m tools.sweeps.workflows --case 'JSON'      play a case that it has printed
"""

from __future__ import annotations

import argparse
import gc
import io
import logging
import sys
import warnings
from collections import Counter, defaultdict
from contextlib import redirect_stderr
from multiprocessing import get_context

from msgspec import json

from tools.sweeps.whole_system.__main__ import say, seeds_in
from tools.sweeps.workflows.cases import Case, generate, shrink
from tools.sweeps.workflows.checker import Checker


def check(case: Case) -> tuple[dict[str, object], Counter[str]]:
    """Return a case's violations with their details, and which checks have applied."""
    with redirect_stderr(io.StringIO()):  # the test client prints the tracebacks of failed tasks
        try:
            checker = Checker(case)
            return dict(checker.violations()), checker.counts
        except Exception as bug:  # noqa: BLE001 - the other seeds go on
            return {f"raises {type(bug).__name__}": bug}, Counter()


def _check_seed(seed: int) -> tuple[list[str], Counter[str]]:
    violations, counts = check(generate(seed))
    return list(violations), counts


def _report(name: str, seeds: list[int]) -> None:
    say(f"{name}: {len(seeds)} seeds, such as {seeds[:8]}")
    smallest = min(map(generate, seeds), key=lambda case: len(json.encode(case)))
    case = shrink(smallest, lambda smaller: name in check(smaller)[0])
    say(f"    --case '{json.encode(case).decode()}'")
    say(f"    {str(check(case)[0].get(name))[:400]}")


def sweep(seeds: range) -> bool:
    """Play the seeds, report on them, and return True if any has failed."""
    failing: defaultdict[str, list[int]] = defaultdict(list)
    counts: Counter[str] = Counter()
    with get_context("fork").Pool() as pool:
        for seed, (names, applied) in zip(seeds, pool.imap(_check_seed, seeds), strict=True):
            counts += applied
            for name in names:
                failing[name].append(seed)

    say(", ".join(f"{name}: {count}" for name, count in counts.items()))
    for name, found in sorted(failing.items()):
        _report(name, found)
    say(f"{len(seeds)} generated workflows, of which {len(set().union(*failing.values()))} fail")
    return bool(failing)


def main() -> bool:
    """Run the command, and return True if a property has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=seeds_in, nargs="?", default="0-499")
    parser.add_argument("--case")
    given = parser.parse_args()
    logging.disable()
    warnings.simplefilter("ignore")
    gc.freeze()
    if not given.case:
        return sweep(given.seeds)

    violations = dict(Checker(json.decode(given.case, type=Case)).violations())
    for name, details in violations.items():
        say(f"{name}: {details}")
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
