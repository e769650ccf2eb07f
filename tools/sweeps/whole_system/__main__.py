"""Run seeds of the whole system: `python -m tools.sweeps.whole_system 0-19`, or `7 --trace --only sends`."""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter
from functools import partial
from multiprocessing import get_context

from tools.sweeps.whole_system import full_storage
from tools.sweeps.whole_system.faults import FAULTS
from tools.sweeps.whole_system.seeds import NO_FAULT, Result, play
from tools.sweeps.whole_system.users import USERS

SHOWN_CHARACTERS = 1300


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def seeds_in(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def report(result: Result) -> None:
    say(f"seed {result.seed} {result.fingerprint} {result.description}, {result.cpu_seconds:.1f} CPU seconds")
    for promise, cases in result.findings.items():
        say(f"    BROKEN {promise} ({len(cases)}): {cases[0][:SHOWN_CHARACTERS]}")


def main() -> int:
    """Return 1 if some promise was broken."""
    parser = argparse.ArgumentParser("python -m tools.sweeps.whole_system", description=__doc__)
    parser.add_argument("seeds", type=seeds_in, help="one seed, or FIRST-LAST")
    parser.add_argument("--only", nargs="+", choices=USERS, default=(), metavar="USER", help="run only these users")
    parser.add_argument("--fault", choices=[*FAULTS, NO_FAULT], default="", help="inject only this kind of fault")
    parser.add_argument("--full-storage", action="store_true", help="fill a small storage, instead of running users")
    parser.add_argument("--trace", action="store_true", help="print the faults and findings as they happen")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    options = parser.parse_args()

    broken, calls = Counter[str](), Counter[str]()
    play_one = partial(play, only=options.only, fault=options.fault, is_traced=options.trace)
    if options.full_storage:
        play_one = partial(full_storage.play, is_traced=options.trace)
    with get_context("fork").Pool(options.jobs, maxtasksperchild=1) as pool:  # a world needs a process of its own
        for result in pool.imap(play_one, options.seeds):
            report(result)
            broken.update(list(result.findings))
            calls += result.calls

    say(f"{len(options.seeds)} seeds: " + ", ".join(f"{number:,} {what}" for what, number in sorted(calls.items())))
    for promise, number in broken.most_common():
        say(f"{number:4} broke: {promise}")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
