"""Users that start tasks, and wait for them."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from dida import RunFailed
from dida.client.awaited import Client, Run
from dida.errors import DidaError
from tools.sweeps.whole_system.trial import PASSING, RECOVERY_SECONDS, Trial, is_in_doubt
from tools.sweeps.whole_system.users.records import latest_number
from tools.sweeps.whole_system.users.registry import user

SLOW_SECONDS = 2.0
STORAGE_STALLS = {"stall-storage", "no-majority"}


async def counted(trial: Trial, d: Client, name: str) -> int:
    """Return how often the task `count` has taken effect for a name."""
    return await latest_number(trial, d, f"count/{name}")


@user("run")
async def sends(trial: Trial, d: Client) -> None:
    """An acknowledged send counts once and a refused one never, and `value` waits out every outage."""
    told: dict[str, Run | DidaError] = {}
    while await trial.going_on():
        name = f"send{len(told)}"
        try:
            told[name] = await trial.attempt(d.options(durable=True).submit("count", name))
        except PASSING as problem:
            told[name] = problem

    await trial.settle()
    for name, reply in told.items():
        if isinstance(reply, DidaError):
            allowed = (0, 1) if is_in_doubt(reply) else (0,)
        else:
            trial.check(await reply.value() == name, "a run has its value", name)
            allowed = (1,)
        times = await counted(trial, d, name)
        trial.check(times in allowed, "a send counts once", f"{name} counts {times} times after {reply}")


@user("run")
async def hurries(trial: Trial, d: Client) -> None:
    """A client that cannot reach the leader pays for that once, and not with every send."""
    slow: dict[float, int] = {}
    while await trial.going_on(1):
        since, began = trial.dropping_since, trial.now
        with suppress(*PASSING):
            await trial.attempt(d.options(durable=True).submit("mark", "hurry"))
        if since is not None and began > since + RECOVERY_SECONDS and trial.now > began + SLOW_SECONDS:
            slow[since] = slow.get(since, 0) + 1
    trial.check(max(slow.values(), default=0) <= 1, "sends are quick again while a fault lasts", slow)


@user("run")
async def newcomers(trial: Trial, d: Client) -> None:
    """A client's first call is served, whichever node's address it tries first."""
    for first in trial.node_ids * 3:
        if not await trial.going_on(3):
            return
        async with await trial.connect("newcomers", first) as new:
            with suppress(*PASSING):
                await trial.attempt(new.options(durable=True).submit("mark", "new"))


@user("run")
async def calls(trial: Trial, d: Client) -> None:
    """A plain call's change counts once, even if the run is adopted or sent again, and its client sees it."""
    for number in count():
        if not await trial.going_on():
            return
        name = f"call{number}"
        try:
            await trial.attempt(d.call("count", name))
        except RunFailed as failure:  # unlike a durable run, it does not outlast a stall of the storage
            # Its client may have seen another client's plain write, which was then lost.
            is_excused = not STORAGE_STALLS.isdisjoint(trial.kinds) or "updates from before the run" in str(failure)
            trial.check(is_excused, "a plain run outlasts the loss of one node", failure)
        except PASSING:
            pass
        else:
            times = await trial.insist(partial(d.state.get, f"count/{name}", int, default=0))
            trial.check(times == 1, "a call counts once, and is seen", f"{name} counts {times} times")


@user("run")
async def deadlines(trial: Trial, d: Client) -> None:
    """A send ends at its timeout, and says so if it may have been applied."""
    brief, refused = await trial.connect("deadlines", deadline=4.0), []
    for number in count():
        if not await trial.going_on():
            break
        name, began = f"brief{number}", trial.now
        try:
            await brief.options(durable=True).submit("count", name)
        except PASSING as problem:
            if not is_in_doubt(problem):
                refused.append(name)
        trial.check(trial.now - began <= brief.storage.deadline + 1.1, "a send ends at its timeout", trial.now - began)

    await trial.settle()
    for name in refused:
        trial.check(not await counted(trial, d, name), "a refused send has no effect", name)


@user("run")
async def debounces(trial: Trial, d: Client) -> None:
    """No repetition restores an older input of a debounced task."""
    names, last = [], None
    while await trial.going_on() or last is None:
        names.append(f"edit{len(names):03}")
        options = d.options(unique="edit", debounce=1, key=names[-1])
        last = await trial.insist(partial(options.submit, "edit", names[-1]))
    await last.outcome(None)

    await trial.settle()
    ran = [name for kind, name in trial.notes if kind == "edited"]
    trial.check(ran == sorted(ran) and ran[-1] == names[-1], "debouncing keeps the newest input", ran)


@user("retry")
async def retries(trial: Trial, d: Client) -> None:
    """A step that is retried counts once, and one call of `retry` retries once."""
    runs = {}
    for number in count():
        name = f"retry{number}"
        run = await trial.insist(partial(d.options(durable=True, key=name).submit, "count_and_fail", name))
        await run.outcome(None)
        if not await trial.going_on(3):
            break
        with suppress(*PASSING):
            await trial.attempt(run.retry())
            runs[name] = run

    await trial.settle()
    for name, run in runs.items():
        await run.outcome(None)
        trial.check(await counted(trial, d, name) == 1, "a retried step counts once", name)


@user("run")
async def books(trial: Trial, d: Client) -> None:
    """A task's changes count once in every group, also if its retry is the first step of a new worker."""
    runs = {}
    while await trial.going_on(1):
        name = f"book{len(runs)}"
        runs[name] = await trial.insist(partial(d.options(durable=True, key=name).submit, "book", name))

    await trial.settle()
    for name, run in runs.items():
        outcome = await run.outcome(None)
        counts = [await latest_number(trial, d, f"{name}/{part}") for part in range(3)]
        trial.check(not outcome.reason and counts == [1, 1, 1], "a task's changes count once", f"{outcome}: {counts}")


@user("run")
async def streams(trial: Trial, d: Client) -> None:
    """A stream goes on through failovers, and is whole without the items that it says are superseded."""
    for number in count():
        if not await trial.going_on():
            return
        run = await trial.insist(partial(d.options(durable=True, key=f"talk{number}").submit, "talk", 20))
        items: list[Any] = []
        async for item in run.stream():
            if item.kind == "item":
                items.append(item)
            else:
                items = [each for each in items if not item.supersedes(each)]
        values = [item.value for item in items]
        trial.check(values == list(range(20)), "a stream is whole", values)


@user("run")
async def records_once(trial: Trial, d: Client) -> None:
    """All attempts of a task get the same result from `once`."""
    for number in count():
        if not await trial.going_on():
            return
        name = f"draw{number}"
        run = await trial.insist(partial(d.options(durable=True, key=name).submit, "draw", name))
        value = await run.value()
        seen = {text for kind, text in trial.notes if kind == name}
        trial.check(seen == {value}, "the first result of once wins", f"{value} after {sorted(seen)}")


@user("run")
async def follows_logs(trial: Trial, d: Client) -> None:
    """A log has all that a run has printed, or else marks a gap."""
    for number in count():
        if not await trial.going_on():
            return
        run = await trial.insist(partial(d.options(durable=True, key=f"print{number}").submit, "prints", 10))
        with suppress(*PASSING):
            lines = [line async for line in run.logs(follow=True)]
            is_whole = {line.text for line in lines} >= {str(each) for each in range(10)}
            trial.check(is_whole or any(line.level == "GAP" for line in lines), "a log marks its gaps", lines)
