from shop.flows import order
from shop.tasks import place_order


def test_the_canvas(dida_client):
    assert place_order(["tea", "cup"]).get() == "paid 13"


def test_the_flow(dida_client):
    assert dida_client.call(order, ["tea", "cup"]) == "paid 13"
