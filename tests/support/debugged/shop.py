"""An application whose steps fail unless FIXED is set."""

import asyncio
import os
import uuid
from dataclasses import dataclass, field

from celery import Celery
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

import dida
import dida.sql

app = Celery("shop", broker="dida://", backend=f"file://{os.path.abspath('results')}")
app.conf.broker_transport = "dida.celery:Transport"
sessions = sessionmaker(create_engine("sqlite:///shop.db"))
db = dida.sql.SQLAlchemy(sessions)


def check(value):
    if not os.environ.get("FIXED"):
        raise ValueError(value)
    return value


@dataclass
class Order:
    item: str
    id: uuid.UUID = field(default_factory=uuid.uuid4)


@dida.operator(atomic=True)
def reserve(ctx: dida.Context, order: Order) -> list:
    seeds = check(f"{ctx.uuid()} {ctx.random.random()} {ctx.started_at} {order.id}")
    ctx.state.set("stock", ctx.state.get("stock", int) - 1)
    with dida.connect() as client:
        client.options(key="client").submit(inflate, "by client")
    return [seeds, ctx.idempotency_key, ctx.state.get("stock", int)]


@dida.operator
def announce(word: str) -> None:
    with sessions.begin() as session:
        db.using(session).submit(inflate, check(word))


@dida.operator
def inflate(word: str) -> str:
    return word * 1_000_000


@dida.operator
async def measure(words: str) -> int:
    await asyncio.sleep(0)
    breakpoint()
    return len(words)


@dida.operator
@db.transaction
def book(item: str) -> None:
    db.session.execute(text("INSERT INTO orders VALUES (:item)"), {"item": check(item)})
    mail.delay(item)


@dida.flow
async def checkout(flow: dida.Flow) -> None:
    await flow.call(book, "tea")


@app.task(bind=True, autoretry_for=[ValueError], max_retries=1, default_retry_delay=0)
def mail(self, address):
    self.update_state(state="SENDING")
    return check(address)
