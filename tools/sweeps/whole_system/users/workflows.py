"""Users that talk to workflows."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

from dida.client.awaited import Client, Run
from dida.errors import BadRequest
from tools.sweeps.whole_system.trial import PASSING, Trial, is_in_doubt
from tools.sweeps.whole_system.users.registry import user

BEYOND_THE_HISTORY = 150
"""More signals than a workflow's history remembers across its restarts."""


async def start(trial: Trial, d: Client, key: str, workflow: str, *arguments: object) -> Run:
    return await trial.insist(lambda: d.options(durable=True, key=key).submit(workflow, *arguments))


@user("signal")
async def signals(trial: Trial, d: Client) -> None:
    """Signals are stored, count once and keep their order."""
    run = await start(trial, d, "inbox", "inbox", [])
    sent, in_doubt = [], set()
    for number in count():
        if not await trial.going_on():
            break
        try:
            await trial.attempt(run.signal("next", f"v{number}"))
            sent.append(f"v{number}")
        except PASSING as problem:
            if is_in_doubt(problem):
                in_doubt.add(f"v{number}")

    await trial.settle()
    await trial.insist(lambda: run.signal("next", "end", key="end"))
    seen = await run.value()
    is_exact = [each for each in seen if each not in in_doubt] == sent and len(seen) == len(set(seen))
    trial.check(is_exact, "signals count once, in order", f"sent {sent}, seen {seen}")


@user("signal")
async def webhooks(trial: Trial, d: Client) -> None:
    """A signal's key counts once, however many other signals and restarts come before its repetition."""
    run = await start(trial, d, "account", "account", 0)
    for number in [*range(BEYOND_THE_HISTORY), 0, 1]:
        await trial.insist(partial(run.signal, "deposit", 1, key=f"payment{number}"))
        await trial.going_on(0.1)

    await trial.settle()
    total = await trial.insist(lambda: run.published("total"))
    trial.check(total == BEYOND_THE_HISTORY, "a signal's key counts once", total)


@user("ask")
async def asks(trial: Trial, d: Client) -> None:
    """A request is delivered once, and its key gets the first reply."""
    run = await start(trial, d, "tally", "tally", 0)
    for number in count(1):
        if not await trial.going_on():
            return
        for each in (number, trial.rng.randint(1, number)):
            total = await trial.insist(partial(run.ask, "add", "x", key=f"k{each}"))
            if total != each:
                trial.wrong("a request is delivered once", f"request {each} has got {total}")
                return


@user("signal")
async def shares_writes(trial: Trial, d: Client) -> None:
    """A run sees what its client has written before it was started."""
    for number in count():
        if not await trial.going_on():
            return
        key = f"note{number}"
        await trial.insist(partial(d.state.set, key, "there"))
        run = await start(trial, d, key, "reader")
        await trial.insist(partial(run.signal, "key", key, key="k"))
        trial.check(await run.value() == "there", "a run sees its client's writes", key)


@user("run")
async def waits_for_records(trial: Trial, d: Client) -> None:
    """A task that waits for a record wakes when that is written."""
    for number in count():
        key = f"gate{number}"
        run = await start(trial, d, key, "passes", key)
        is_last = not await trial.going_on()
        await trial.insist(partial(d.state.set, key, "open"))
        trial.check(await run.value() == "open", "a task that waits for a record wakes", key)
        if is_last:
            return


@user("cancel")
async def cancels(trial: Trial, d: Client) -> None:
    """One call of `cancel` is one cancellation, so the workflow cleans up."""
    runs = {}
    for number in count():
        name = f"tidy{number}"
        run = await start(trial, d, name, "tidy", name)
        while not await trial.insist(partial(run.published, "began")):
            await trial.sleep(0.1)
        if not await trial.going_on():
            break
        runs[name] = run
        with suppress(*PASSING):
            trial.check(await trial.attempt(run.cancel()), "cancel says that it has cancelled", name)

    await trial.settle()
    for name, run in runs.items():
        has_ended = (await trial.insist(run.status)).get("phase") == "cancelled"
        if has_ended or await trial.insist(partial(run.published, "cancelled")):
            await run.outcome(None)
            trial.check(("marked", name) in trial.notes, "a cancelled workflow cleans up", name)


@user("redo")
async def redoes(trial: Trial, d: Client) -> None:
    """A redo repeats only the calls whose input changes, and a child compensates before its successor starts."""
    prices = ["price 0"]
    await trial.insist(partial(d.state.set, "price", prices[-1]))
    run = await start(trial, d, "quotes", "quotes")
    while True:
        while await trial.insist(partial(run.published, "price")) != prices[-1]:
            await trial.sleep(0.5)
        if not await trial.going_on():
            break
        prices.append(f"price {len(prices)}")
        await trial.insist(partial(d.state.set, "price", prices[-1]))
        await _redo_until_accepted(trial, run)

    await trial.settle()
    await trial.insist(partial(run.signal, "end", key="end"))
    trial.check(await run.value() == prices[-1], "a redone workflow has the new result", prices)
    quotes = await trial.insist(partial(d.state.get, "quotes", list[str]))
    others = [each.partition(" ")[0] for each in quotes if each not in prices]
    is_exact = others == ["first", "last"] and [each for each in quotes if each in prices] == prices
    trial.check(is_exact, "a redo repeats only the calls whose input changes", quotes)

    reservations = await trial.insist(partial(d.state.get, "reservations", list[str], default=[]))
    made, taken_back = reservations[::2], reservations[1::2]
    is_in_turn = taken_back == [f"not {each}" for each in made[: len(taken_back)]] and len(set(made)) == len(made)
    trial.check(is_in_turn, "a child compensates before its successor starts", reservations)


async def _redo_until_accepted(trial: Trial, run: Run) -> None:
    """Redo `look`. A request in doubt is repeated, which is harmless, because the result is then unchanged."""
    while True:
        try:
            await trial.insist(partial(run.retry, redo="look", waits="keep"))
            return
        except BadRequest as refusal:
            if "once it only waits" not in str(refusal):
                raise
            await trial.sleep(0.5)
