"""Users that change queues, schedules and ended runs. No repetition or late copy may undo what they do next."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

from dida.client.awaited import Client, Run
from dida.errors import BadRequest, NoSuchRun
from tools.sweeps.whole_system.trial import PASSING, Trial
from tools.sweeps.whole_system.users.registry import user


@user("queue")
async def pauses(trial: Trial, d: Client) -> None:
    """A queue runs once a pause and then a resumption have returned."""
    resumed = set()
    for number in count():
        name = f"p{number}"
        await trial.insist(partial(d.set_queue, name))
        if not await trial.going_on():
            break
        with suppress(*PASSING):
            await trial.attempt(d.pause_queue(name))
            await trial.attempt(d.resume_queue(name))
            resumed.add(name)

    await trial.settle()
    paused = {queue["name"] for queue in await trial.insist(d.queues) if queue["paused"]}
    trial.check(not paused & resumed, "a resumed queue stays resumed", sorted(paused & resumed))


@user("queue")
async def purges(trial: Trial, d: Client) -> None:
    """A purge says what it has cancelled, and spares what is sent after it has returned."""
    later = []
    for number in count():
        name = f"q{number}"
        await trial.insist(partial(d.set_queue, name))
        await trial.insist(partial(d.options(queue=name, delay=500, key=f"old{number}").submit, "mark", "old"))
        if not await trial.going_on():
            break
        with suppress(*PASSING):
            purged = await trial.attempt(d.purge_queue(name))
            trial.check(purged == 1, "a purge counts its runs", f"{name}: {purged}")
            options = d.options(queue=name, delay=50, key=f"new{number}")
            later.append(await trial.insist(partial(options.submit, "mark", "new")))

    for run in later:
        outcome = await run.outcome(None)
        trial.check(not outcome.reason, "a purge spares later runs", f"{run.id}: {outcome.reason}")


@user("schedule")
async def reschedules(trial: Trial, d: Client) -> None:
    """A deletion that has worked is no error, and spares a schedule that is set again afterwards."""
    set_again = set()
    for number in count():
        name = f"d{number}"
        await trial.insist(partial(d.set_schedule, name, "x", ["mark"], every="1d"))
        if not await trial.going_on():
            break
        try:
            await trial.attempt(d.delete_schedule(name))
            await trial.insist(partial(d.set_schedule, name, "y", ["mark"], every="1d"))
            set_again.add(name)
        except BadRequest as problem:
            trial.wrong("a deletion that has worked is no error", problem)
        except PASSING:
            pass

    await trial.settle()
    gone = set_again - {schedule["name"] for schedule in await trial.insist(d.schedules)}
    trial.check(not gone, "a schedule that is set again stays", sorted(gone))


@user("delete-runs")
async def erases(trial: Trial, d: Client) -> None:
    """A deletion of ended runs spares one that fails after it has returned."""

    async def fail(tag: str, key: str) -> Run:
        options = d.options(durable=True, tags={"batch": tag}, key=f"{tag}/{key}")
        run = await trial.insist(partial(options.submit, "fails", key))
        await run.outcome(None)
        return run

    later = []
    for number in count():
        tag = f"e{number}"
        await fail(tag, "old")
        if not await trial.going_on():
            break
        with suppress(*PASSING):
            await trial.attempt(d.delete_runs(tags={"batch": tag}))
            later.append(await fail(tag, "new"))

    await trial.settle()
    for run in later:
        try:
            await trial.insist(run.status)
        except NoSuchRun:
            trial.wrong("a deletion spares later runs", run.id)


@user("run-schedule")
async def runs_schedules(trial: Trial, d: Client) -> None:
    """A key starts one manual run of a schedule."""
    await trial.insist(lambda: d.set_schedule("manual", "manual", ["mark"], every="1d", overlap="allow"))
    ids: list[str] = []
    while await trial.going_on():
        for number in (len(ids), trial.rng.randint(0, len(ids))):
            run = await trial.insist(partial(d.options(key=f"manual{number}").run_schedule, "manual"))
            if number == len(ids):
                ids.append(run.id)
            trial.check(run.id == ids[number], "a key starts one run of a schedule", f"{run.id}, {ids[number]}")

    await trial.settle()
    listed = (await trial.insist(lambda: d.runs(application="manual", limit=1000))).runs
    trial.check(len(listed) == len(ids), "a key starts one run of a schedule", f"{len(listed)} for {len(ids)} keys")
