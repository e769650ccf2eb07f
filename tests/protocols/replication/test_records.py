"""The records of the replicated log."""

from itertools import product

from dida.base.versions import Version
from dida.protocols.replication.records import Row


def test_a_row_is_outdated_by_exactly_the_versions_that_are_newer_than_its_base():
    """That includes another replica's version with the same number, which a commit must not overwrite unseen."""
    for base, version in product([Version(1, 1), Version(1, 2), Version(2, 1), Version(2, 2)], repeat=2):
        assert Row("key", 3, "value", (base.number, base.replica), False).is_outdated_by(version) == (base < version)
    assert Row("key", 1, "value", None, False).is_outdated_by(Version(1, 1))
