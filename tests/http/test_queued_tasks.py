"""A run that is started over HTTP waits in the queue of its first task, unless the body says `"durable": false`."""

import pytest

import dida
from dida.base.permissions import EVERYTHING
from dida.http.api import match
from dida.http.exchange import Exchange, parsed
from dida.protocols.access.authentication import Caller


@dida.task(queue="mail")
def send() -> None:
    pass


@pytest.mark.parametrize(
    ("options", "is_queued"), [({}, True), ({"durable": None}, True), ({"durable": False}, False)], ids=str
)
def test_only_an_explicit_false_skips_a_paused_queue(dida_client, options, is_queued):
    dida_client.call(send)
    dida_client.pause_queue("mail")
    route, words = match("POST", "", ("v1", "runs"))
    body = parsed(route.body, {"operators": ["send"], "input": "", **options}, "body")
    request = Exchange(dida_client._talk, words, {}, None, body, None, Caller(EVERYTHING, "alice"))
    run = dida_client.find(dida_client._drive(route.answer(request)).fields["run"])
    assert (run.status().get("phase") == "queued") == is_queued
