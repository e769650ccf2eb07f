"""Check that every safety rule is caught by its quick test, or that the simulator finds every deliberate bug."""

from __future__ import annotations

import argparse
import os
import sys

from tools.bugs import removals


def main() -> int:
    """Print a line for each bug, and return 1 if one was missed or none was chosen."""
    parser = argparse.ArgumentParser("python -m tools.bugs", description=__doc__)
    parser.add_argument("--simulator", action="store_true", help="run the simulator's bugs, which takes much longer")
    parser.add_argument("--like", default="", help="part of the names of the bugs to run (default: all)")
    parser.add_argument("--most", type=int, help="seeds within which the simulator must find each")
    parser.add_argument("--since", default="", help="a commit: only the bugs whose rule or checker has changed since")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    options = parser.parse_args()
    if options.since and not options.simulator:
        parser.error("--since needs --simulator")
    if options.simulator:
        from tools.bugs import simulated

        results = simulated.check(options.like, options.jobs, options.most, options.since)
    else:
        results = removals.check(options.like, options.jobs)
    caught = missed = 0
    for is_caught, line in results:
        caught += is_caught
        missed += not is_caught
        sys.stdout.write(f"{'caught' if is_caught else 'MISSED'}  {line}\n")
        sys.stdout.flush()
    sys.stdout.write(f"{caught} caught, {missed} missed\n")
    return 1 if missed or not (caught or options.since) else 0


if __name__ == "__main__":
    sys.exit(main())
