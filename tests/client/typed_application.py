"""An application as a user would annotate it. It is type-checked, not run."""

from typing import Any, assert_type

import dida
import dida.aio
from dida.errors import NoSuchRecord


class Count:
    def configure_storage(self, storage: dida.Storage) -> None:
        self.storage = storage

    def process_record(self, meta: dida.StepMeta, input: str, previous_output: str) -> str:
        try:
            record = assert_type(self.storage.read(input), dida.Record)
        except NoSuchRecord as error:
            return error.code
        assert_type(self.storage.replace(input, record.version, meta.run), dida.Version | None)
        return record.value


class Peek:
    def configure_storage(self, storage: dida.AsyncStorage) -> None:
        self.storage = storage

    async def process_record(self, meta: dida.StepMeta, input: str, previous_output: str) -> str:
        return assert_type(await self.storage.read(input), dida.Record).value


def blocking() -> None:
    with dida.connect("localhost:2000") as d:
        assert_type(d, dida.Client)
        run = assert_type(d.run("k", ["Count"]), dida.Run)
        try:
            assert_type(run.cancel(), bool)
            assert_type(run.result().steps[0].ms, float)
        except dida.RunFailed as failure:
            assert_type(failure.outcome, dida.Outcome)
        except dida.Error:
            raise SystemExit(1) from None
        assert_type(d.runs().runs[0].operators, list[str])
        assert_type(d.workers()[0].reachable, bool)
        assert_type(next(d.storage.watch("k")), dida.Change)
        assert d.status()[0]["id"]


async def awaited() -> None:
    async with await dida.aio.connect("localhost:2000") as d:
        assert_type(await d.storage.records(prefix="k"), dida.Page)
        run = await d.run("k", ["Peek"])
        assert_type(await run.result(), dida.Outcome)
        assert_type(await (await d.submit(double, 1)).value(), int)
        assert_type((await d.options(key="k").workers())[0].reachable, bool)
        async for outcome in d.map(["k"], ["Peek"]):
            assert_type(outcome.output, str)


@dida.operator(retries=1)
def visits(ctx: dida.Context, name: str) -> int:
    assert_type(ctx.state.get(name, list[int], default=None), list[int] | None)
    return ctx.state.update(name, int, lambda n: n + 1, default=0)


@dida.operator
async def double(n: int) -> int:
    return 2 * n


def functions(d: dida.Client) -> None:
    """In strict mode an unused `type: ignore` is an error, so each one asserts that its line is rejected."""
    assert_type(d.call(visits, "Ada"), int)
    assert_type(d.options(key="k").submit(double, n=1).value(), int)
    d.call(visits, 1)  # type: ignore
    d.call(double, "1")  # type: ignore


@dida.task(retries=3)
def write_invoice(order: int, note: str = "") -> str:
    return f"{order} {note}"


@dida.task
def with_context(ctx: dida.Context, order: int) -> bytes:
    return bytes(order)


@dida.task
async def awaiting(ctx: dida.AsyncContext, order: int) -> float:
    return order


@dida.task
async def with_any(fields: dict[str, Any], order: int) -> int:
    return len(fields) + order


@dida.flow(name="Bill")
async def bill(flow: dida.Flow, order: int) -> str:
    assert_type(await flow.call(with_context, order), bytes)
    assert_type(await flow.call(awaiting, order), float)
    return assert_type(await flow.call(write_invoice, order), str)


def enqueuing(ctx: dida.Context, d: dida.Client) -> None:
    assert_type(write_invoice(1, note=write_invoice.__name__), str)
    assert_type(with_context(ctx=ctx, order=1), bytes)
    assert_type(write_invoice.enqueue(order=1), dida.Run[str])
    assert_type(write_invoice.options(delay="10m").options(key="k").enqueue(1, "note").value(), str)
    assert_type(with_context.enqueue(1).value(), bytes)
    assert_type(awaiting.enqueue(order=1).value(), float)
    assert_type(with_any.enqueue({"a": 1}, 1).value(), int)
    assert_type(bill.options(key="k").enqueue(1).value(), str)
    assert_type(write_invoice.find("id").value(), str)
    assert_type(bill.find(key="k").value(), str)
    assert_type(d.submit(with_context, 1).value(), bytes)
    assert_type(d.call(bill, 1), str)
    write_invoice("1")  # type: ignore[arg-type]
    write_invoice.enqueue("1")  # type: ignore[arg-type]
    write_invoice.enqueue()  # type: ignore[call-arg]
    write_invoice.options(key="k").enqueue(1, notes="")  # type: ignore[call-arg]
    write_invoice.options(countdown=3)  # type: ignore[call-arg]
    with_context.enqueue("1")  # type: ignore[call-overload]
    awaiting.enqueue("1")  # type: ignore[call-overload]
    with_any.enqueue({}, "1")  # type: ignore[call-overload]
    bill.enqueue("1")  # type: ignore[call-overload]


async def enqueuing_on_asyncio(ctx: dida.AsyncContext) -> None:
    assert_type(await awaiting(ctx, 1), float)
    run = assert_type(await write_invoice.aenqueue(1), dida.aio.Run[str])
    assert_type(await run.value(), str)
    assert_type(await with_context.aenqueue(1), dida.aio.Run[bytes])
    assert_type(await awaiting.aenqueue(1), dida.aio.Run[float])
    assert_type(await with_any.aenqueue({"a": 1}, 1), dida.aio.Run[int])
    assert_type(await bill.aenqueue(1), dida.aio.Run[str])
    assert_type(await write_invoice.afind("id"), dida.aio.Run[str])
    assert_type(await bill.afind(key="k"), dida.aio.Run[str])
    await write_invoice.aenqueue("1")  # type: ignore[arg-type]


async def mapping_in_a_flow(flow: dida.Flow) -> None:
    assert_type(await flow.map(write_invoice, [1]), list[str])
    assert_type(await flow.map(awaiting, [1], concurrency=5), list[float])
    assert_type(await flow.map(bill, [1], return_exceptions=True), list[str | Exception])
    assert_type(await flow.map("by_name", [1]), list[Any])


def mapping() -> None:
    assert_type(list(write_invoice.map([1, 2])), list[str])
    assert_type(list(write_invoice.options(key="k").map([1], ["note"], concurrency=5)), list[str])
    assert_type(next(with_context.map(range(3), return_exceptions=True)), bytes | Exception)
    assert_type(next(awaiting.map([1])), float)
    assert_type(next(bill.map([1])), str)
    with dida.bulk():
        runs = [write_invoice.enqueue(order) for order in range(3)]
    assert_type(next(dida.as_completed(runs, timeout="1m")), dida.Run[str])

    write_invoice.map(["1"])  # type: ignore[list-item]
    write_invoice.map([1], [2])  # type: ignore[list-item]
    with_context.map(["1"])  # type: ignore[list-item]
    bill.options(key="k").map(["1"])  # type: ignore[list-item]


async def mapping_on_asyncio() -> None:
    async for text in write_invoice.amap([1]):
        assert_type(text, str)
    assert_type(await anext(awaiting.amap([1], return_exceptions=True)), float | Exception)
    write_invoice.amap(["1"])  # type: ignore[list-item]


async def through_the_outbox(db: dida.sql.SQLAlchemy) -> None:
    db.submit(write_invoice, 1)
    db.submit(with_context, 1)
    db.submit(awaiting, order=1)
    db.submit(with_any, {"a": 1}, 1)
    db.submit("by_name", 1, notes="")
    await db.options(delay=1).submit(bill, 1)
    db.submit(write_invoice, "1")  # type: ignore[call-overload]
    db.submit(with_context, "1")  # type: ignore[call-overload]
    db.using(None).submit(bill, "1")  # type: ignore[call-overload]
