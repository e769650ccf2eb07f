"""How reports of broken links travel, and when they must cut nobody off."""

import pytest

from dida.protocols.replication.pings import Heartbeat
from dida.storage.replication.base.outputs import CHANGING
from tools.sweeps.broken_links.cases import Case
from tools.sweeps.broken_links.trial import Trial


@pytest.fixture
def trial():
    return Trial(Case.parse("3 available memory drop 2-3"))


def cut_off_after(seconds, trial, node, paused=None):
    """Run only the node's rule. Return the ids that it cuts off if all but `paused` keep speaking."""
    context, start = node.replica.context, trial.cluster.time(node)
    for now in (start, start + seconds):
        heard = {member: start if member.id == paused else now for member in context.others()}
        node.replica.detection.links.review(heard, None, now)
    return [each.name for each in trial.nodes if each.incarnation in context.cut_off]


@pytest.mark.parametrize(("paused", "cut_off"), [(None, ["s3"]), ("s2", [])])
def test_a_report_counts_only_if_its_sender_has_spoken_since(trial, paused, cut_off):
    s1, s2, s3 = trial.nodes
    s1.replica.detection.links.on_report(s2.incarnation, (s3.url,))
    assert cut_off_after(3, trial, s1, paused) == cut_off


@pytest.mark.parametrize(("report", "cut_off"), [((), ["s1"]), (None, [])], ids=["this release", "0.10.0"])
def test_a_leader_gives_way_only_to_a_member_that_follows_the_rule(trial, report, cut_off):
    s1, s2, s3 = trial.nodes
    s1.replica.detection.reach.unreached.update((s2.url, s3.url))
    s1.replica.detection.links.on_report(s2.incarnation, report)
    assert cut_off_after(3, trial, s1) == cut_off


@pytest.mark.parametrize(("is_apart", "cut_off"), [(False, ["s3"]), (True, [])])
def test_a_member_with_a_view_of_its_own_is_not_cut_off(trial, is_apart, cut_off):
    """Going on without it would make a second side."""
    s1, _, s3 = trial.nodes
    s1.replica.detection.reach.unreached.add(s3.url)
    if is_apart:
        s1.replica.detection.links.on_apart(s3.replica.context.me, trial.cluster.time(s1))
    assert cut_off_after(3, trial, s1) == cut_off


def test_the_reply_to_a_heartbeat_has_the_report_during_a_change_too(trial):
    s1, s2, s3 = trial.nodes
    s2.replica.detection.reach.unreached.add(s3.url)
    s2.replica.context.serving = False
    outputs = s2.replica.on_peer("token", Heartbeat(**s1.replica.context.stamp()), trial.cluster.time(s2))
    (reply,) = (output.reply for output in outputs if getattr(output, "token", None) == "token")
    assert (reply.code, reply.object.get("unreached")) == (CHANGING, (s3.url,))
