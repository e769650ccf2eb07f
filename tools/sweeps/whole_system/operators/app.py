"""The tasks and workflows of the sweep. Tasks run on the reactor, so that no thread is needed."""

import dida
from tools.sweeps.whole_system import world


def note(kind: str, name: str) -> None:
    """Stand for an effect outside the system."""
    world.current.notes.append((kind, name))


@dida.task(loop="twisted")
async def count(ctx: dida.AsyncContext, name: str) -> str:
    await ctx.state.update(f"count/{name}", int, lambda n: n + 1, default=0)
    await world.current.sleep(world.current.rng.choice((0, 0, 1)))
    return name


@dida.task(loop="twisted")
async def count_and_fail(ctx: dida.AsyncContext, name: str) -> None:
    await ctx.state.update(f"count/{name}", int, lambda n: n + 1, default=0)
    raise ValueError(name)


@dida.task(loop="twisted")
async def mark(name: str) -> str:
    note("marked", name)
    return name


@dida.task(loop="twisted")
async def edit(ctx: dida.AsyncContext, name: str) -> None:
    run = ctx.run.partition("~")[0]
    if ("executed", run) not in world.current.notes:  # a step may execute again, even late
        note("executed", run)
        note("edited", name)


@dida.task(loop="twisted")
async def fails(name: str) -> None:
    raise ValueError(name)


@dida.task(loop="twisted")
async def look(ctx: dida.AsyncContext, key: str) -> str:
    return await ctx.state.get(key, str, default="")


@dida.task(loop="twisted", atomic=True)
async def passes(ctx: dida.AsyncContext, key: str) -> str:
    if not (value := await ctx.state.get(key, str, default="")):
        raise dida.Wait
    return value


@dida.task(loop="twisted", retries=2)
async def talk(ctx: dida.AsyncContext, items: int) -> None:
    for number in range(items):
        ctx.emit(number)
        await world.current.sleep(0.4)


@dida.task(loop="twisted")
async def prints(lines: int) -> None:
    for number in range(lines):
        print(number)  # noqa: T201 - its log is what is checked
        await world.current.sleep(0.4)


@dida.task(loop="twisted", retries=5, backoff=1)
async def draw(ctx: dida.AsyncContext, name: str) -> str:
    async def choose() -> str:
        return f"x{world.current.rng.random()}"

    value = await ctx.once("choice", choose)
    note(name, value)
    await world.current.sleep(1)
    if world.current.notes.count((name, value)) < 2:
        raise ValueError("the first attempt fails")
    return value


@dida.flow
async def inbox(flow: dida.Flow, seen: list[str]) -> list[str]:
    while (value := await flow.signal("next", str)) != "end":
        seen = [*seen, value]
        if len(seen) % 5 == 0:
            flow.restart(seen)
    return seen


@dida.flow
async def account(flow: dida.Flow, total: int) -> None:
    for _ in range(20):
        flow.publish("total", total)
        total += await flow.signal("deposit", int)
    flow.restart(total)


@dida.flow
async def tally(flow: dida.Flow, total: int) -> None:
    for _ in range(5):
        request = await flow.request("add", str)
        total += 1
        request.reply(total)
    flow.restart(total)


@dida.flow
async def reader(flow: dida.Flow) -> str:
    return await flow.call(look, await flow.signal("key", str))


@dida.flow
async def tidy(flow: dida.Flow, name: str) -> None:
    """Cleans up after a cancellation, for longer than a second one has to wait."""
    flow.publish("began", True)
    try:
        await flow.sleep("1h")
    except dida.Cancelled:
        flow.publish("cancelled", True)
        await flow.sleep(50)
        await flow.call(mark, name)
        raise


@dida.task(loop="twisted", retries=1, backoff=8)
async def book(ctx: dida.AsyncContext, name: str) -> list[int]:
    """Changes records that may be in different groups. Its first attempt fails, and a new worker may get the second."""
    counts = [await ctx.state.update(f"{name}/{part}", int, lambda n: n + 1, default=0) for part in range(3)]
    if ctx.attempt == 1:
        raise ValueError(name)
    return counts


@dida.task(loop="twisted")
async def stamp(ctx: dida.AsyncContext, name: str) -> str:
    note(name, f"{ctx.run} {ctx.started_at}")
    await world.current.sleep(world.current.rng.choice((0, 0, 1)))
    return name


@dida.task(loop="twisted")
async def fails_once(ctx: dida.AsyncContext, name: str) -> str:
    """Fails in its first execution, if its name ends in an odd digit."""
    is_first = all(kind != name for kind, _ in world.current.notes)
    note(name, ctx.run)
    if is_first and int(name[-1]) % 2:
        raise ValueError(name)
    return name


@dida.task(loop="twisted", atomic=True)
async def append(ctx: dida.AsyncContext, key: str, value: str) -> None:
    await ctx.state.update(key, list[str], lambda values: [*values, value], default=[])


@dida.task(loop="twisted", atomic=True)
async def take_back(ctx: dida.AsyncContext, key: str, value: str) -> None:
    await ctx.state.update(key, list[str], lambda values: [*values, f"not {value}"], default=[])


@dida.flow
async def reserves(flow: dida.Flow, price: str) -> None:
    await flow.options(undo=take_back).call(append, "reservations", price)
    await flow.sleep("1h")


@dida.flow
async def quotes(flow: dida.Flow) -> str:
    """Makes calls that depend on the price and calls that do not, and then waits beside a child that has the price."""
    price = await flow.call(look, "price")
    await flow.call(append, "quotes", "first")
    await flow.gather(flow.call(append, "quotes", price), flow.sleep(0.5))
    await flow.call(append, "quotes", f"last at {flow.now()} {flow.uuid()}")
    flow.publish("price", price)
    await flow.first(flow.call(reserves, price), flow.signal("end"))
    return price


@dida.task(loop="twisted")
async def collect(ctx: dida.AsyncContext, tenant: str, events: list[int]) -> None:
    note("collected", f"{ctx.run.partition('~')[0]} {tenant} {','.join(map(str, events))}")
    await world.current.sleep(world.current.rng.choice((0, 0, 3)))
