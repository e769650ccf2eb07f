"""The replies to `operators` that real workers have sent. Each key of offers.json begins with the worker's release."""

import json
from pathlib import Path

import pytest

from dida.protocols.wire.offers import WorkerOffer, offer_in

LINES = json.loads(Path(__file__).with_name("offers.json").read_text())
REPLIES = {name: json.loads(line.removeprefix("ok ")) for name, line in LINES.items()}


@pytest.mark.parametrize("name", REPLIES)
def test_no_member_of_a_reply_is_lost(name):
    assert json.loads(json.dumps(offer_in(REPLIES[name]).members())) == REPLIES[name]


@pytest.mark.parametrize("name", [name for name in REPLIES if name.startswith("main ")])
def test_the_members_keep_their_order(name):
    assert list(offer_in(REPLIES[name]).members()) == list(REPLIES[name])


def test_only_operators_and_threads_are_sent_when_empty():
    offer = WorkerOffer(operators={}, threads=0, flows=[], periodic={}, declares={})
    assert offer.members() == {"operators": {}, "threads": 0}


@pytest.mark.parametrize("members", [{}, {"operators": None, "threads": 4}])
def test_a_reply_without_operators_is_no_offer(members):
    assert offer_in(members) is None
