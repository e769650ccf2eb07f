import pytest
from fastapi.testclient import TestClient
from shop.database import Base, SessionLocal
from shop.main import app
from sqlalchemy import create_engine


@pytest.fixture
def http(dida_client, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/test.db")
    Base.metadata.create_all(engine)
    SessionLocal.configure(bind=engine)
    yield TestClient(app)
    engine.dispose()


def test_an_order_gets_an_invoice(http):
    id = http.post("/orders", json={"item": "tea", "count": 2}, headers={"Idempotency-Key": "a"}).json()["id"]
    assert http.get(f"/orders/{id}/invoice").json() == "2 x tea: 8 EUR"
