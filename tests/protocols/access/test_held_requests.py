"""A node's requests wait while it is asked for its release."""

from functools import partial
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred

from dida.base.addresses import Address
from dida.errors import Unreachable
from dida.protocols.access.release_check import ReleaseCheck
from dida.protocols.wire.messages import Ok


@pytest.mark.parametrize(
    ("status", "is_refused", "has_failed"),
    [
        (Ok((), {"pid": 7, "release": "0.14.0"}), False, False),
        (Ok((), {"pid": 7, "release": "0.13.0"}), True, False),
        (Unreachable("no connection"), False, True),
    ],
    ids=["accepted", "refused", "silent"],
)
def test_requests_are_handled_in_order_once_the_check_has_ended(status, is_refused, has_failed):
    asked, handled = Deferred(), []
    check = ReleaseCheck(SimpleNamespace(ask=lambda *arguments: asked), "the node s2", Address("s2", 1))

    def handle(number):
        handled.append((number, bool(check.refusal)))
        return Ok()

    for number in (1, 2):
        check.then(partial(handle, number))
    assert not handled

    asked.callback(status)
    check.then(partial(handle, 3))
    assert handled == [(number, is_refused) for number in (1, 2, 3)]
    assert check.has_failed == has_failed
