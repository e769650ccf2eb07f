"""The choice of the copy that is kept when a system goes on with fewer storage nodes."""

import pytest

from dida.protocols.replication.views import Member, View
from dida.storage.replication.views.shrinking import Copy, Plan, plan_founding, plan_shrinking

BOTH = ("s1", "s2")


def copy(node, members="12", view=1, lineage="a", **facts):
    listed = tuple(Member(f"{each}:x", int(each), f"s{each}", "") for each in members)
    return Copy(f"s{node}", View(view, "x", listed, lineage=lineage), **facts)


@pytest.mark.parametrize(
    ("copies", "source"),
    [
        ([copy(1), copy(2)], "s1"),
        ([copy(1), copy(2, "2", view=2)], "s2"),
        ([copy(1, updates={"x": 1}), copy(2, updates={"x": 2})], "s2"),
        ([Copy("s1"), copy(2)], "s2"),
        ([Copy("s1", is_readable=False), copy(2, "2")], "s2"),
    ],
)
def test_the_freshest_copy_is_kept(copies, source):
    assert plan_shrinking(copies, ["s1"], 1, True) == plan_founding(copies, "s1") == Plan(BOTH, source)
    assert plan_shrinking(copies, ["s1"], 1, False) == Plan(BOTH, source)


@pytest.mark.parametrize(
    ("first", "second", "source"), [("", "a", "s1"), ("a", "", "s2"), ("a", "a", "s1"), ("a", "b", None)]
)
def test_after_a_crash_no_commit_is_applied_that_may_have_been_refused(first, second, source):
    plan = plan_shrinking([copy(1, prepared=frozenset(first)), copy(2, prepared=frozenset(second))], ["s1"], 1, False)
    assert plan == Plan(BOTH, source) if source else "did not stop cleanly" in plan.reason


@pytest.mark.parametrize(
    ("copies", "reason"),
    [
        ([copy(1, updates={"x": 1}), copy(2, updates={"y": 1})], "may differ"),
        ([copy(1), Copy("s2", is_readable=False)], "s2 cannot be read"),
        ([copy(1), copy(2, "2", lineage="b")], "different groups"),
        ([copy(1, "123"), copy(2, "23", view=2, has_left=True)], "is missing"),
        ([copy(1, "1", group="1 of 2"), copy(2, "2", group="2 of 2")], "replication-factor"),
    ],
)
def test_a_choice_that_could_lose_updates_is_refused(copies, reason):
    assert reason in plan_shrinking(copies, ["s1"], 1, True).reason
    assert reason in plan_founding(copies, "s1").reason


@pytest.mark.parametrize("leftover", [copy(2), copy(2, view=9, lineage="b"), Copy("s2", is_readable=False)])
def test_a_node_that_already_served_alone_keeps_its_records(leftover):
    copies = [copy(1, "1", view=2), leftover]
    assert plan_shrinking(copies, ["s1"], 1, False) == Plan()
    assert plan_shrinking(copies, ["s1"], 1, True) == Plan(("s2",) if leftover.lineage == "a" else ())
    assert plan_founding(copies, "s1").source == "s1"


def test_a_shard_can_lose_a_spare_node_unless_that_is_ahead():
    staying = [copy(1, "1", group="1 of 2"), copy(2, "23", group="2 of 2")]
    assert plan_shrinking([*staying, copy(3, "23", group="2 of 2")], BOTH, 2, True) == Plan()
    assert "s3 has updates" in plan_shrinking([*staying, copy(3, "3", 2, group="2 of 2")], BOTH, 2, True).reason


def test_after_a_crash_a_shard_loses_no_node_that_is_ahead():
    staying = [copy(1, "1", group="1 of 2"), copy(2, "23", group="2 of 2")]
    assert plan_shrinking([*staying, copy(3, "23", group="2 of 2")], BOTH, 2, False) == Plan()
    ahead = copy(3, "23", group="2 of 2", updates={"x": 1})
    assert "s3 has updates" in plan_shrinking([*staying, ahead], BOTH, 2, False).reason
