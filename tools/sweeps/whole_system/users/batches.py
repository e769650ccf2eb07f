"""Users that send many tasks at once."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

from twisted.internet.defer import Deferred

import dida
from dida.client.awaited import Client
from dida.errors import DidaError
from tools.sweeps.whole_system.blocking import HOST, in_thread, sleep
from tools.sweeps.whole_system.faults import OUTAGE_SECONDS, cut_off
from tools.sweeps.whole_system.network import Pipe
from tools.sweeps.whole_system.operators.app import collect, fails_once, stamp
from tools.sweeps.whole_system.trial import PASSING, Trial, is_in_doubt
from tools.sweeps.whole_system.users.registry import user

ITEMS = 14
OUTAGE_SHARE = 0.06


def add_outages(trial: Trial) -> None:
    """Cut off the senders at some of their batches, which the fault for all clients meets too rarely."""

    def cut_some(pipe: Pipe, data: bytes) -> None:
        is_batch = pipe.host.id == HOST and b"start-runs" in data
        if is_batch and pipe.link[::-1] not in trial.dropped and trial.rng.random() < OUTAGE_SHARE:
            cut_off(trial, HOST)

    trial.write_hooks.append(cut_some)


def starts(trial: Trial, name: str) -> int:
    """Return how many runs have executed for a name."""
    return len({start for kind, start in trial.notes if kind == name})


@user("start-runs")
async def bulks(trial: Trial, d: Client) -> None:
    """A bulk's sends are stored once and in order, and its error says which are stored and which may be."""

    def send(names: list[str], runs: list[dida.Run[str]]) -> None:
        with dida.bulk():
            for name in names:
                runs.append(stamp.enqueue(name))
                sleep(trial.rng.choice((0, 0, 0, 0.3)))

    add_outages(trial)
    told = []
    while await trial.going_on():
        names, runs = [f"bulk{len(told)}/{number}" for number in range(ITEMS)], []
        try:
            await in_thread(partial(send, names, runs))
            told.append((names, runs, ITEMS, 0))
        except PASSING as problem:
            trial.calls["failed bulks"] += 1
            # A send that cannot connect raises at once, without counts. The earlier ones are then stored.
            told.append((names, runs, problem.object.get("stored", len(runs)), problem.object.get("unconfirmed", 0)))

    await trial.settle()
    await trial.sleep(max(OUTAGE_SECONDS))
    for names, runs, stored, _ in told:
        for name, run in zip(names[:stored], runs, strict=False):
            trial.check(await in_thread(run.value) == name, "a bulk's run has its value", name)
    await trial.sleep(15)
    for names, _, stored, unconfirmed in told:
        times = [starts(trial, name) for name in names]
        trial.calls["bulk sends"] += sum(times)
        is_prefix = times == sorted(times, reverse=True) and times[0] <= 1
        is_told = stored <= sum(times) <= stored + unconfirmed
        trial.check(
            is_prefix and is_told, "a bulk accounts for its sends", f"{names[0]}: {stored}+{unconfirmed}: {times}"
        )


@user("start-runs", "delete-runs")
async def dropped_bulks(trial: Trial, d: Client) -> None:
    """A batch that is repeated runs once, even if its runs have ended and been deleted meanwhile."""
    names: list[str] = []

    def send() -> None:
        with dida.bulk():
            for _ in range(ITEMS):
                names.append(f"dropped/{len(names)}")
                stamp.options(tags={"user": "dropped"}).enqueue(names[-1])

    async def delete_ended() -> None:
        while await trial.going_on(1):
            with suppress(*PASSING):
                await d.delete_runs(tags={"user": "dropped"})

    add_outages(trial)
    deleting = Deferred.fromCoroutine(delete_ended())
    while await trial.going_on(2):
        with suppress(*PASSING):
            await in_thread(send)
    await deleting
    await trial.settle()
    await trial.sleep(15)
    repeated = [name for name in names if starts(trial, name) > 1]
    trial.check(not repeated, "a repeated batch runs once", repeated)


@user("start-runs")
async def maps(trial: Trial, d: Client) -> None:
    """A map runs each item once and yields its result in order. An item that it calls refused does not run."""

    def read(names: list[str], results: list[str]) -> None:
        for result in stamp.map(names, concurrency=8):
            results.append(result)
            sleep(trial.rng.choice((0, 0, 1)))

    add_outages(trial)
    told: list[tuple[list[str], list[str], DidaError | None]] = []
    while await trial.going_on():
        names, results = [f"map{len(told)}/{number}" for number in range(ITEMS)], []
        try:
            await in_thread(partial(read, names, results))
            told.append((names, results, None))
        except PASSING as problem:
            trial.calls["failed maps"] += 1
            told.append((names, results, problem))

    await trial.settle()
    await trial.sleep(max(OUTAGE_SECONDS) + 15)
    for names, results, problem in told:
        times, done = [starts(trial, name) for name in names], len(results)
        trial.calls["map items"] += sum(times)
        trial.check(results == names[: done if problem else None], "a map yields each item's result", results)
        trial.check(times[:done] == [1] * done and max(times) <= 1, "a map runs each item once", times)
        doubts = problem.object.get("unconfirmed", int(is_in_doubt(problem))) if problem else 0
        trial.check(sum(times[done:]) <= doubts, "a map accounts for its sends", f"{times[done:]} after {problem!r}")


@user("start-runs", "retry-runs")
async def resumes(trial: Trial, d: Client) -> None:
    """A map that is left and resumed runs each item once, and each start retries an earlier failure once."""

    def read(key: str, names: list[str], most: int) -> list[object]:
        results = fails_once.options(key=key).map(
            names, concurrency=8, item_key=str, retry_failed=True, return_exceptions=True
        )
        return [result for _, result in zip(range(most), results, strict=False)]

    for number in count():
        if not await trial.going_on():
            return
        names = [f"resume{number}/{each}" for each in range(ITEMS)]
        results: list[object] = []
        for most in (trial.rng.randrange(1, ITEMS), ITEMS, ITEMS):
            trial.rng.shuffle(names)
            results = []
            while not results:
                with suppress(*PASSING):
                    results = await in_thread(partial(read, f"resume{number}", names, most))
                await trial.sleep(0.5)
        trial.calls["resumed items"] += ITEMS
        trial.check(results == names, "a resumed map has all results", results)
        trial.check({starts(trial, name) for name in names} == {1}, "a resumed map runs each item once", names[0])


@user("run")
async def collected_batches(trial: Trial, d: Client) -> None:
    """Every accepted item is in exactly one run, in the order of acceptance, and only with its own arguments."""
    accepted: list[tuple[str, int]] = []
    batched = d.options(unique="collect", debounce=2, max_wait=5, batch=5)
    while await trial.going_on(0.5):
        tenant, first = trial.rng.choice("aaab"), len(accepted)
        events = list(range(first, first + trial.rng.choice((1, 1, 2, 6))))
        send = partial(batched.options(key=f"collect/{first}").submit, collect, tenant, events)
        for _ in range(trial.rng.choice((1, 1, 2))):
            await trial.insist(send)
        accepted += ((tenant, event) for event in events)

    def executed() -> list[tuple[str, int]]:
        runs = dict.fromkeys(text for kind, text in trial.notes if kind == "collected")  # a step may execute again
        return [(tenant, int(event)) for _, tenant, events in map(str.split, runs) for event in events.split(",")]

    await trial.settle()
    for _ in range(200):
        if len(executed()) >= len(accepted):
            break
        await trial.sleep(1)
    await trial.sleep(10)
    trial.calls["batched items"] += len(accepted)
    trial.check(executed() == accepted, "each item is in one run, in order", f"{len(accepted)} sent: {executed()}")
