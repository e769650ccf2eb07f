"""The code of the open runs. It does what release 0.13.0 allowed below `defaults = "0.8"`."""

import functools

import dida


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return f"{args[0]}: {function(*args, **kwargs)}"

    return wrapper


def counted(function):
    @functools.wraps(function)
    async def wrapper(flow, *args, **kwargs):
        await flow.call(echo, f"{len(args)} by position")
        return await function(flow, *args, **kwargs)

    return wrapper


@dida.task
def echo(text: str) -> str:
    return text


@dida.task
def note(ctx: dida.Context, name: str) -> None:
    ctx.state.set(f"sent/{name}", True)


@dida.task(atomic=True, retries=0)
def sell(ctx: dida.Context, name: str) -> str:
    note.enqueue(name)
    return "sold"


@dida.task(atomic=True, retries=1, backoff=0.01)
def sell_at_second_attempt(ctx: dida.Context) -> str:
    if ctx.attempt == 1:
        raise ConnectionError
    note.enqueue("attempt")
    return "sold"


@dida.task(atomic=True, retries=0)
def alert(ctx: dida.Context, failure: dida.Failure) -> None:
    note.enqueue("hook")


@dida.task(atomic=True, retries=0, on_failure=alert)
def sell_if_stocked(ctx: dida.Context) -> str:
    if not ctx.state.get("stocked", bool, False):
        raise LookupError("out of stock")
    note.enqueue("retry")
    return "sold"


@dida.task(retries=0)
@logged
def greet(name: str) -> str:
    return "hello"


@dida.flow
@counted
async def order(flow: dida.Flow, item: str) -> str:
    flow.on_failure(sell, "compensation")
    flow.publish("waits", True)
    word = await flow.signal("go", str)
    if word == "fail":
        raise dida.NonRetryable("withdrawn")
    await flow.call(sell, "call")
    return f"{item} {word}"
