"""A connection keeps the account that has opened it."""

from twisted.internet.task import Clock

from dida.protocols.access.accounts import AccountGate
from dida.protocols.access.authentication import EVERYTHING
from tests.protocols.support import Transport


def test_a_connection_keeps_its_role_after_the_kernel_has_forgotten_it():
    uids = iter([0])
    gate, transport = AccountGate(Clock(), {}, lambda _: next(uids, None)), Transport()
    assert [gate.shown(transport, "").granted for _ in range(2)] == [EVERYTHING] * 2
    assert gate.shown(Transport(), "").account == "*"
