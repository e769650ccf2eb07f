import pytest
from app import app
from fastapi.testclient import TestClient

from operators import shop


@pytest.fixture
def http(dida_client):
    http = TestClient(app)
    assert http.post("/stock/tea?count=3").json() == 3
    return http


def order(http, count, **headers):
    id = http.post("/orders", json={"item": "tea", "count": count}, headers=headers).json()["id"]
    return http.get(f"/orders/{id}").json()


def test_an_order_takes_from_the_stock(http):
    assert order(http, 2)["receipt"]["left"] == 1
    assert "cannot take 2 of 1 tea" in order(http, 2)["reason"]


def test_a_repeated_request_orders_once(http, dida_client):
    first, second = (order(http, 1, **{"Idempotency-Key": "a"}) for _ in range(2))
    assert first == second
    assert dida_client.state.get("stock/tea", int) == 2


def test_a_retry_does_not_take_twice(http, monkeypatch):
    keys = []

    def flaky(order, key):
        keys.append(key)
        if len(keys) == 1:
            raise ConnectionError

    monkeypatch.setattr(shop, "send_confirmation", flaky)
    assert order(http, 1)["receipt"]["left"] == 2
    assert keys[0] == keys[1]


def test_an_unknown_order(http):
    assert http.get("/orders/nothing").status_code == 404
