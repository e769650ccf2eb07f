"""How `make celery` compares the outcomes of Celery's tests with its list of exceptions."""

import pytest

from tools.celery_suite import judge

LISTING = {"not-counted": ["stamp"], "exceptions": [{"reason": "need Redis", "setups": ["dida"], "tests": ["a[1]"]}]}


@pytest.mark.parametrize(
    ("setup", "passes", "verdict", "expected"),
    [
        ("dida", False, "need Redis", []),
        ("dida", True, "pass", ["a[1] passes"]),
        ("dida-redis", False, "FAIL", ["a[1] fails"]),
        ("dida-redis", True, "pass", []),
    ],
)
def test_a_test_fails_in_exactly_the_setups_that_list_it(setup, passes, verdict, expected):
    counts, problems = judge(setup, {"a[1]": True, "stamp": True}, {"a[1]": passes, "stamp": True}, LISTING, True)
    assert counts == {verdict: 1, "not counted": 1}
    assert [each.partition(":")[0] for each in problems] == expected


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_listed_test_must_exist_unless_only_some_were_run(is_whole):
    _, problems = judge("dida", {"stamp": True}, {"stamp": True}, LISTING, is_whole)
    assert bool(problems) == is_whole
