"""An application as a user would annotate it. It is type-checked, not run."""

from typing import assert_type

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
