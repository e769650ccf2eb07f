"""The choice of the nodes that leave, beside a search through all sets."""

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from dida.storage.replication.links.choice import left_out

NODES = range(1, 8)
some_links = st.frozensets(st.sampled_from([frozenset(pair) for pair in combinations(NODES, 2)]))


@given(some_links, st.sampled_from([None, 1]))
def test_the_largest_connected_set_stays_and_lower_numbers_win_a_tie(links, hub):
    sets = (set(each) for size in reversed(NODES) for each in combinations(NODES, size))
    best = next(each for each in sets if not any(link <= each for link in links) and hub in (None, *each))
    assert left_out(links, hub) == set(NODES) - best


def test_with_too_many_links_for_one_search_each_choice_still_removes_some():
    links = frozenset(frozenset((number, number + 50)) for number in range(50))
    assert left_out(links) == set(range(50, 58))
