"""The code whose runs are in the data of format 3. Steps that wait for the file `open` were cut off by a power cut."""

import time
from pathlib import Path

import dida

LARGE = 600_000


def record_call(what: str) -> str:
    with open("calls", "a") as file:
        print(what, file=file)
    return f"{what} done"


def wait_until_open() -> None:
    Path("waiting").open("a").write(".")
    while not Path("open").exists():
        time.sleep(0.05)


@dida.operator
def ordinary(what: str) -> str:
    return record_call(what)


@dida.operator(inline=True)
def inline(what: str) -> str:
    return record_call(what)


@dida.operator(inline=True)
def inline_cut_off() -> str:
    wait_until_open()
    return "resumed"


@dida.operator(inline=True, atomic=True)
def count(ctx: dida.Context, key: str) -> int:
    return ctx.state.update(key, int, lambda number: number + 1, default=0)


@dida.flow
async def mixed(flow: dida.Flow) -> list:
    seen = [await flow.call(inline, "first"), await flow.call(count, "mixed"), await flow.call(count, "mixed")]
    seen.append(await flow.call(ordinary, "second"))
    flow.emit("half")
    flow.publish("seen", len(seen))
    request = await flow.request("add", int)
    request.reply(request.value + 1)
    await flow.signal("go")
    flow.emit("end")
    return [*seen, await flow.call(inline, "third"), await flow.call(count, "mixed")]


@dida.flow
async def in_an_inline_step(flow: dida.Flow) -> list:
    return [await flow.call(count, "cut off"), await flow.call(inline_cut_off), await flow.call(count, "cut off")]


@dida.operator
def ask_twice(ctx: dida.Context, name: str, fail: bool) -> list[str]:
    def ask(what: str) -> str:
        ctx.emit(what)
        return record_call(what)

    first = ctx.once("first", ask, f"{name} 1")
    ctx.emit("between")
    if fail and not Path("open").exists():
        raise ConnectionError
    wait_until_open()
    return [first, ctx.once("second", ask, f"{name} 2")]


@dida.operator
def large() -> str:
    return "x" * LARGE


@dida.operator
def size(text: str) -> int:
    return len(text)


@dida.flow
async def with_a_large_result(flow: dida.Flow) -> int:
    text = await flow.call(large)
    await flow.signal("go")
    return await flow.call(size, text)


@dida.operator(atomic=True)
def await_gate(ctx: dida.Context) -> str:
    if not ctx.state.get("gate", bool, default=False):
        raise dida.Wait
    return "passed"
