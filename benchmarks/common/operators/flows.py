"""Jobs and flows whose steps do nothing."""

import time

import dida


@dida.operator
def empty(text: str) -> str:
    return ""


@dida.task
def empty_task(text: str) -> str:
    return ""


@dida.flow
async def in_a_row(flow: dida.Flow, calls: int) -> None:
    for _ in range(calls):
        await flow.call(empty, "")


@dida.flow
async def fan_out(flow: dida.Flow, calls: int) -> None:
    await flow.map(empty, [""] * calls)


@dida.flow
async def sleeper(flow: dida.Flow, seconds: int) -> None:
    await flow.sleep(seconds)


@dida.operator(atomic=True)
def count(ctx: dida.Context, key: str) -> None:
    ctx.state.update(key, int, lambda number: number + 1, default=0)


@dida.flow
async def atomic_in_a_row(flow: dida.Flow, calls: int) -> None:
    key = f"count/{flow.random.randrange(1000)}"
    for _ in range(calls):
        await flow.call(count, key)


@dida.operator
def tokens(ctx: dida.Context, count: int) -> None:
    for _ in range(count):
        ctx.emit("token")
        time.sleep(0.001)


@dida.operator(atomic=True)
def take(ctx: dida.Context, change: int) -> None:
    if ctx.state.update("free", int, lambda free: free - change) < 0:
        raise dida.Wait


@dida.flow
async def guest(flow: dida.Flow) -> None:
    await flow.call(take, 1)
    await flow.call(take, -1)


@dida.operator(isolation="pool")
def empty_in_pool(text: str) -> str:
    return ""


@dida.operator
def compute(seconds: float) -> None:
    ends = time.thread_time() + seconds
    while time.thread_time() < ends:
        sum(range(1000))


@dida.operator(isolation="pool")
def compute_in_pool(seconds: float) -> None:
    compute(seconds)


@dida.operator(atomic=True)
def transfer(ctx: dida.Context, amount: int, seconds: float, tries_file: str) -> None:
    with open(tries_file, "a") as file:
        file.write(".")
    source = ctx.state.get("source", int)
    target = ctx.state.get("target", int)
    time.sleep(seconds)
    ctx.state.set("source", source - amount)
    ctx.state.set("target", target + amount)


@dida.flow
async def payment(flow: dida.Flow, amount: int, seconds: float, tries_file: str) -> None:
    await flow.call(transfer, amount, seconds, tries_file)
