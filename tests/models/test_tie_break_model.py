"""A model of ties in a cluster's view. It drives the real replicas, and only chooses what happens to them.

A history begins with a view of servers 1 and 2, and is a list of steps:

- `13|2` lets those servers reach each other that are on one side. Once a side serves, it commits.
- `13@install.send` cuts all links at that failpoint. What was on its way arrives when its link returns.
- `restart 13`, `power 1` and `empty 3` kill servers, which keep their disk, what is synced of it, or nothing.
- `wait` lets time pass.

No two views may serve at once, and each must have every acknowledged commit. Two of three servers must serve unless a
disk has lost something. Five servers must serve once all of them reach each other again.
"""

from itertools import combinations, product
from random import Random

import pytest
from attrs import evolve

from dida.protocols.replication.quorums import Voters
from dida.protocols.replication.views import View
from dida.storage.replication.views import first_view
from dida.storage.replication.views.first_view import FirstView
from dida.storage.replication.views.membership import Membership
from dida.storage.replication.views.view_change import ViewChange
from tests.models.support import LOST, STALLED, TWO_VIEWS, Model
from tests.support.examples import examples
from tools.bugs.deliberate import around

CUTS = ("", "@load.reply", "@flush.send", "@flush.reply", "@install.send", "@heartbeat.answered")
PAIRS = ("12", "13", "23")
FIRST_STEPS = ((), ("wait",), ("restart 123",))
ROUNDS = [(*first, pair + cut) for first, pair, cut in product(FIRST_STEPS, PAIRS, CUTS)]
FIVE = "12345"
TRIOS = ["".join(trio) for trio in combinations(FIVE, 3)]
SPLITS = [f"{trio}|{''.join(each for each in FIVE if each not in trio)}" for trio in TRIOS]
CUTS_OF_FIVE = ("@load.send", *CUTS[1:])


def explore(*rounds):
    """Play every history that takes one of each list of rounds, going on only from new states. Return their number."""
    seen, histories = set(), [()]
    for choices in rounds:
        longer = [(*history, *steps) for history in histories for steps in choices]
        histories = []
        for history in longer:
            model = Model()
            assert model.play(history) is None, history
            if (summary := model.summary()) not in seen:
                seen.add(summary)
                histories.append(history)
    return len(seen)


def test_every_first_round_keeps_the_promises():
    """The quick profile plays each cut once for each pair, and once after each first step."""
    places = product(range(len(FIRST_STEPS)), range(len(PAIRS)), range(len(CUTS)))
    assert explore([steps for steps, place in zip(ROUNDS, places, strict=True) if sum(place) % 3 < examples(3)]) > 10


@pytest.mark.parametrize(
    "seed", [*range(examples(12)), *(pytest.param(n, marks=pytest.mark.long) for n in range(12, 150))]
)
def test_long_histories_keep_them(seed):
    rng = Random(seed)
    history = [step for steps in rng.choices(ROUNDS, k=8) for step in steps]
    assert Model().play([*history, rng.choice(PAIRS)]) is None


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_every_history_of_two_rounds_keeps_them():
    """A cut in the last round would only end the same history sooner."""
    assert explore(ROUNDS, [steps for steps in ROUNDS if steps[-1] in PAIRS]) > explore(ROUNDS)


@pytest.mark.parametrize(
    ("cut", "split"),
    [
        pytest.param(cut, split, marks=() if split == "245|13" and cut.endswith("send") else pytest.mark.long)
        for cut in CUTS_OF_FIVE
        for split in SPLITS
    ],
)
def test_five_servers_keep_them_when_they_split_during_a_tie_break(cut, split):
    """Half of the view needs two witnesses here, so it can lose one of them and keep the other."""
    assert Model(servers=5).play(["wait", f"134{cut}", split, FIVE]) is None


@pytest.mark.parametrize("seed", [*range(1), *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 20))])
def test_long_histories_of_five_servers_keep_them(seed):
    rng = Random(seed)
    history = []
    for _ in range(3):
        history += rng.choice(((), ("wait",), (f"restart {FIVE}",)))
        history += [rng.choice(TRIOS) + rng.choice(CUTS_OF_FIVE), rng.choice(SPLITS)]
    assert Model(servers=5).play([*history, FIVE]) is None


def _forgets_its_promise(start_over, self, *arguments):
    text = start_over(self, *arguments)
    self.promise.forget()
    self.to_restore = evolve(self.to_restore, promised=self.promise.ballot)
    return text


def _any_half(self, votes):
    return 2 * len(votes & set(self.members)) >= len(self.members) and len(votes & set(self.servers)) > 1


def _witness(last_view=True, folder=True):
    def may_witness(request, view):
        is_recorded = request.member.folder in view.tie_breakers
        is_older = request.last_view < view.rank if last_view else request.last_view != view.rank
        return is_older and (is_recorded or not folder)

    def has_quorum(original, view, requests, witnesses):
        return original(view, requests, witnesses) or (bool(witnesses) and not folder)

    return ((first_view, "_may_witness", may_witness), *around(first_view, "_has_quorum", has_quorum))


def _only_the_last_view_has_ties(voters, view, complete):
    own, *earlier = voters(view, complete)
    return (own, *(Voters(each.members) for each in earlier))


RULES = {
    "a witness has entered no later view": (
        _witness(last_view=False),
        {},
        ["13", "12@install.send", "restart 123", "13@flush.send", "23"],
        LOST,
    ),
    "an emptied volume is no witness": (_witness(folder=False), {}, ["13", "empty 3", "23"], LOST),
    "a promise outlives an incarnation": (
        around(Membership, "_start_over", _forgets_its_promise),
        {},
        ["23@install.send", "wait", "13", "23"],
        LOST,
    ),
    "half of a view needs a majority of the servers": (
        ((Voters, "has_quorum", _any_half),),
        {"servers": 5},
        ["13|24"],
        TWO_VIEWS,
    ),
    "witnesses have no say in prepared records": (
        ((ViewChange, "_is_member", lambda self, peer: True),),
        {},
        ["23", "12", "13"],
        LOST,
    ),
    "a member that may have lost its tail is not the half": (
        ((first_view, "_may_lack_updates", lambda holder, view: False),),
        {"lazy": True},
        ["power 1", "13"],
        LOST,
    ),
    "the absent member's lease is waited out": (
        around(FirstView, "_has_waited", lambda *arguments: True),
        {},
        ["restart 13", "13"],
        TWO_VIEWS,
    ),
    "ties are broken": (((View, "tie_breakers", ()),), {}, ["13"], STALLED),
    "they are broken in the views before an incomplete one": (
        around(View, "voters", _only_the_last_view_has_ties),
        {},
        ["13@install.send", "restart 123", "13"],
        STALLED,
    ),
    "a stalled member steps down": (((Membership, "_review_stall", lambda self, now: None),), {}, ["13"], STALLED),
    "an abandoned witness takes its own state back": (
        ((Membership, "_is_abandoned_witness", lambda self, now: False),),
        {},
        ["13", "12@install.send", "restart 123", "13@flush.send", "23"],
        STALLED,
    ),
}


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule, monkeypatch):
    patches, options, history, violation = RULES[rule]
    assert Model(**options).play(history) is None
    model = Model(**options)
    for patch in patches:
        monkeypatch.setattr(*patch)
    assert model.play(history) == violation
