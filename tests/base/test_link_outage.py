"""Only a witness in several rounds in a row makes a link broken."""

import pytest

from dida.base.link_outage import LinkOutage


@pytest.mark.parametrize(
    ("rounds", "is_broken"),
    [("------", False), ("---w", False), ("ww-ww-ww", False), ("-www", True), ("www--", True), ("www---", False)],
)
def test_the_state_changes_after_three_equal_rounds(rounds, is_broken):
    outage = LinkOutage(0.0)
    for witness in rounds:
        outage.on_round(witness.strip("-"))
    assert outage.is_broken == is_broken


def test_all_nodes_are_asked_in_turn_until_one_is_a_witness():
    outage, asked = LinkOutage(0.0), []
    assert outage.choose_witnesses([]) == []
    for witness in ("", "e", "e"):
        asked.append("".join(outage.choose_witnesses("abcde")))
        outage.on_round(witness)
    assert asked == ["abc", "dea", "e"]
