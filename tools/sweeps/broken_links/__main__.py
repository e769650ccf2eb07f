"""Print the faults of every case, or trace one: `python -m tools.sweeps.broken_links '3 available disk drop 2-3'`."""

import sys

from tools.sweeps.broken_links.cases import Case, partial_partitions, second_failures
from tools.sweeps.broken_links.trial import play


def say(text: object) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if sys.argv[1:]:
    say(play(Case.parse(" ".join(sys.argv[1:])), say))
else:
    for case in [*second_failures(), *partial_partitions()]:
        say(f"{case}: {', '.join(play(case).faults)}".strip())
