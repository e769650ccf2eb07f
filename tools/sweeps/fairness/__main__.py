"""Play seeds, and exit with 1 if one has a finding that the design does not accept."""

import sys
from collections import defaultdict
from multiprocessing import get_context

from tools.sweeps.fairness.checker import unexpected
from tools.sweeps.fairness.workloads import with_holds
from tools.sweeps.fairness.world import World
from tools.sweeps.whole_system.__main__ import say, seeds_in


def findings_of(seed):
    try:
        return seed, list(World(with_holds(seed)).play())
    except Exception as bug:  # noqa: BLE001 - the other seeds go on
        return seed, [f"{type(bug).__name__}: {bug}"]


def main(seeds):
    found = defaultdict(list)
    with get_context("fork").Pool() as pool:
        for seed, findings in pool.imap(findings_of, seeds):
            for finding in findings:
                found[finding].append(seed)
    wrong = unexpected(found)
    for finding, cases in sorted(found.items()):
        say(f"{len(cases):4} {'BROKEN' if finding in wrong else 'known'} {finding}: {cases[:8]}")
    say(f"{len(seeds)} seeds, of which {len({seed for finding in wrong for seed in found[finding]})} fail")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main(seeds_in(sys.argv[1])))
