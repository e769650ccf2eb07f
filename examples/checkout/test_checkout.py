import pytest
from operators.checkout import Order, checkout
from payment_server import PaymentServer

import dida


@pytest.fixture
def bank(dida_client, monkeypatch):
    dida_client.state.set("stock/tea", 5)
    with PaymentServer() as server:
        monkeypatch.setenv("PAYMENTS_URL", server.url)
        yield server


def test_an_approved_order(dida_client, bank):
    run = checkout.enqueue(Order("o1", {"tea": 2}))
    run.signal("approved", True)
    assert run.value() == "payment-o1"
    assert (dida_client.state.get("stock/tea", int), bank.paid()) == (3, ["o1"])


@pytest.mark.parametrize(
    ("order", "reason"),
    [
        (Order("o1", {"tea": 2, "cake": 1}), "cake is sold out"),
        (Order("declined1", {"tea": 2}), "card was declined"),
        (Order("o1", {"tea": 2}), "no signal approved"),  # after three days of virtual time
    ],
)
def test_a_failed_order_is_undone(dida_client, bank, order, reason):
    with pytest.raises(dida.RunFailed, match=reason):
        checkout.enqueue(order).value()
    assert (dida_client.state.get("stock/tea", int), bank.paid()) == (5, [])
