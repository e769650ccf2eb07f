"""The extra backups of a wrong clock push out no backup from before them."""

import pytest

from dida.supervisor.backup.pruning import surplus


def kept_after(events, keep):
    """Make and prune a backup for each pair of a due time and a trusted time."""
    kept = []
    for due, trusted in events:
        kept.append(due)
        gone = surplus(kept, keep, trusted)
        kept = [each for position, each in enumerate(kept) if position not in gone]
        assert kept[-1] == due and len(kept) <= 2 * keep
    return kept


@pytest.mark.parametrize("keep", [1, 2])
@pytest.mark.parametrize("wrong", [500, -500])
def test_jumps_leave_the_regular_backups(keep, wrong):
    regular = [(due, due) for due in (1, 2, 3)]
    jumps = [(3 + wrong, 3), (3, 3)] * 5
    assert kept_after(regular + jumps, keep)[:keep] == [1, 2, 3][-keep:]
    assert kept_after([*regular, *jumps, (4, 4), (5, 5)], keep) == [4, 5][-keep:]


def test_the_backups_after_a_stop_count_once_the_clock_is_believed():
    after_stop = [(1, 1), (2, 2), (100, 2), (101, 3), (102, 4)]
    assert kept_after(after_stop, 2) == [1, 2, 101, 102]
    assert kept_after([*after_stop, (103, 103)], 2) == [102, 103]
