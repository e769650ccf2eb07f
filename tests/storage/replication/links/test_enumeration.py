"""No partial partition stops the storage, or does a kind of harm that it did not do to release 0.10.0.

`faults-0.10.0.txt` has what `python -m tools.sweeps.broken_links` prints for those partitions with that release's
nodes.
"""

from pathlib import Path

import pytest

from tools.sweeps.broken_links.cases import partial_partitions, second_failures
from tools.sweeps.broken_links.trial import play

pytestmark = pytest.mark.slow

LINES = (line.partition(":") for line in Path(__file__).with_name("faults-0.10.0.txt").read_text().splitlines())
EARLIER = {case: set(faults.strip().split(", ")) for case, _, faults in LINES}
NEVER = {"stuck", "healthy", "no recovery", "loses unsaved"}


def sampled(cases, step):
    """CI plays every `step`-th case."""
    marks = ([pytest.mark.release] if number % step else [] for number in range(len(cases)))
    return [pytest.param(case, id=str(case), marks=mark) for case, mark in zip(cases, marks, strict=True)]


@pytest.mark.parametrize("case", sampled(partial_partitions(), 23))
def test_a_partial_partition_stops_nothing(case):
    faults, _, health = play(case)
    assert set(faults) <= EARLIER[str(case)] - NEVER
    assert "flaps" not in faults or (case.nodes > 3 and case.membership == "available")

    named = {reason.partition(" is broken")[0] for reason in health.reasons if reason.startswith("the link")}
    assert named == {f"the link between s{min(link)} on node and s{max(link)} on node" for link in case.links}


@pytest.mark.parametrize("case", sampled(second_failures(), 17))
def test_a_second_failure_costs_what_the_guarantees_say(case):
    faults = set(play(case).faults)
    ((staying, outsider),) = case.links
    verb, node = case.then[:-1], int(case.then[-1])
    is_middle = node not in (staying, outsider)

    if verb == "blip":  # a node that is refused may take plain writes after its removal
        assert faults <= ({"loses", "breaks an invariant"} if case.links == ((1, 3),) else set())
    elif case.membership == "available" or node == outsider:
        assert not faults
    elif case.store == "memory" and (verb != "stop" or is_middle):
        assert faults == {"stuck", "no recovery"}
    elif (is_middle and verb in ("crash", "stop")) or (verb, case.membership) == ("crash", "majority"):
        assert faults == {"stuck"}
    else:
        assert not faults
