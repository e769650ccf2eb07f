"""Workflows that an operator approves and repairs in the dashboard, and tasks for its form."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated

import msgspec
import pydantic

import dida


@dida.flow
async def two_approvals(flow: dida.Flow) -> list[str]:
    return [await flow.signal("approve", str), await flow.signal("approve", str)]


@dida.flow
async def overseer(flow: dida.Flow) -> list[str]:
    return await flow.call(two_approvals)


@dida.task
def price(path: str) -> str:
    return Path(path).read_text()


@dida.flow
async def offer(flow: dida.Flow, path: str) -> list[str]:
    return [await flow.call(price, path), await flow.signal("accept", str), await flow.signal("pay", str)]


@dida.task
def book() -> None:
    pass


@dida.task(retries=0)
def unbook() -> None:
    raise ConnectionError("the hotel is offline")


@dida.flow
async def trip(flow: dida.Flow) -> None:
    await flow.options(undo=unbook).call(book)
    await flow.signal("go")


@dida.task(retries=2, backoff=0.01)
def wordy(ctx: dida.Context, failures: int) -> None:
    if ctx.attempt <= failures:
        raise ConnectionError(f"Max retries exceeded {'with url ' * 70}(Connection refused)")


@dataclass(frozen=True)
class Address:
    city: str
    floor: int = 0


HOME = Address("X")


@dida.task
def ship(address: Address = HOME) -> str:
    return repr(address)


@dida.task
def remind(when: datetime) -> str:
    return when.isoformat()


@dida.task
def rename(name: Annotated[str, msgspec.Meta(min_length=2)]) -> str:
    return name


@dida.task
def tip(amount: Annotated[Decimal, pydantic.Field(gt=0, decimal_places=2, description="0 = none")]) -> str:
    return str(amount)


@dida.flow
async def wordy_flow(flow: dida.Flow, failures: int) -> None:
    raise ConnectionError(f"Max retries exceeded {'with url ' * 70}(Connection refused)")


@dida.task
def plan(
    when: datetime | None = None,
    zoned: pydantic.AwareDatetime | None = None,
    amount: Decimal | None = None,
    span: timedelta | None = None,
    seats: Annotated[int, pydantic.Field(ge=1)] = 1,
    share: Annotated[float, msgspec.Meta(gt=0)] = 1,
    code: Annotated[str, msgspec.Meta(pattern="^[A-Z]+$")] = "A",
    stops: Annotated[list[datetime], msgspec.Meta(max_length=1)] | None = None,
) -> str:
    return " ".join(str(each) for each in (when, zoned, amount, span, stops) if each is not None)


@dida.flow
async def tally_once(flow: dida.Flow) -> None:
    (await flow.request("add", int)).reply(1)
