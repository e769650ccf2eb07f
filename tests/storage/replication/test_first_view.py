"""Who begins a view when no node is in one, and when."""

from tests.models.test_tie_break_model import Model


def test_half_of_a_view_does_not_go_on_with_only_one_of_the_two_witnesses_that_it_needs():
    """The witness that it has lost may help the other half, and then both halves would serve."""
    cluster = Model(servers=5)
    one, two = (cluster.all[number].replica for number in "12")
    cluster.connect("134")
    assert cluster.run(cluster.now + 6.0, lambda: len(one.joining.witnesses) == 2)
    cluster.connect("13|245")
    cluster.run(cluster.now + 4.0)
    assert one.context.view is None
    assert [member.id for member in two.context.view.members] == ["s2", "s4", "s5"]
    assert (cluster.serving(), cluster.broken) == ({two.context.view_name}, [])
