"""Users that read and write records."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from twisted.internet.defer import Deferred, gatherResults

from dida.client.awaited import Client
from dida.errors import LostUpdate
from tools.sweeps.whole_system.trial import PASSING, Trial, is_in_doubt
from tools.sweeps.whole_system.users.registry import user


class Tally:
    """How often a change has been applied for certain, and how often perhaps."""

    def __init__(self) -> None:
        self.certain = 0
        self.in_doubt = 0

    async def repeat(self, trial: Trial, change: Callable[[], Awaitable[object]]) -> None:
        while await trial.going_on(1):
            try:
                await trial.attempt(change())
                self.certain += 1
            except PASSING as problem:
                self.in_doubt += is_in_doubt(problem)

    def allows(self, times: int) -> bool:
        return self.certain <= times <= self.certain + self.in_doubt

    def __str__(self) -> str:
        return f"{self.certain} certain and {self.in_doubt} in doubt"


async def twice_at_once(work: Callable[[], Any]) -> None:
    await gatherResults([Deferred.fromCoroutine(work()), Deferred.fromCoroutine(work())], consumeErrors=True)


async def latest_number(trial: Trial, d: Client, key: str) -> int:
    """Return the number in a record, or 0. A transaction reads it, so no node's older copy does."""

    async def read(tx: Any) -> int:
        return await tx.get(key, int, default=0)

    return await trial.insist(lambda: d.storage.transact(read))


@user("create", "replace")
async def updates(trial: Trial, d: Client) -> None:
    """Concurrent updates each count once, and `unavailable` means that nothing has changed."""
    tally = Tally()
    await twice_at_once(lambda: tally.repeat(trial, lambda: d.state.update("n", int, lambda n: n + 1, default=0)))
    await trial.settle()
    found = await latest_number(trial, d, "n")
    trial.check(tally.allows(found), "an update counts once", f"{found}, with {tally}")


@user("commit")
async def transfers(trial: Trial, d: Client) -> None:
    """Concurrent transactions are atomic, and each counts once."""
    source, target = trial.keys_of_one_group("account", 2)

    async def transfer(tx: Any) -> None:
        await tx.set(source, await tx.get(source, int, default=0) - 1)
        await tx.set(target, await tx.get(target, int, default=0) + 1)

    tally = Tally()
    await twice_at_once(lambda: tally.repeat(trial, lambda: d.storage.transact(transfer)))
    await trial.settle()
    taken, given = -await latest_number(trial, d, source), await latest_number(trial, d, target)
    trial.check(taken == given and tally.allows(given), "a transaction counts once", f"{taken}, {given}, {tally}")


@user("updateif", "delete")
async def locks(trial: Trial, d: Client) -> None:
    """A repeated `updateif` or `delete` gets its first reply, so the only user of a key never loses a comparison."""
    for number in count():
        key = f"lock{number}"
        await trial.insist(partial(d.storage.create, key, "free"))
        if not await trial.going_on():
            return
        with suppress(*PASSING):
            taken = await trial.attempt(d.storage.update_if_value_is(key, "free", "mine"))
            trial.check(taken, "a repeated update gets the first reply", f"{key}: {taken}")
            deleted = await trial.attempt(d.storage.delete(key))
            trial.check(deleted, "a repeated deletion gets the first reply", f"{key}: {deleted}")


@user("write")
async def sessions(trial: Trial, d: Client) -> None:
    """A client reads its own plain writes, unless it is told once that they are lost. Its later calls then work.

    A write that is in doubt may be applied at any later time, so its value may overwrite a newer one.
    """
    least, reports = 0, 0
    in_doubt: set[int] = set()

    async def write(number: int) -> None:
        try:
            await trial.attempt(d.storage.write("session", str(number)))
        except PASSING as problem:
            if is_in_doubt(problem):
                in_doubt.add(number)
            raise

    for number in count(1):
        if not await trial.going_on(0.3):
            return
        try:
            await write(number)
            least, reports = number, 0
            await trial.sleep(trial.rng.choice((0, 0.5)))
            found = await trial.attempt(d.storage.read("session"))
            is_right = found and (int(found.value) >= least or int(found.value) in in_doubt)
            trial.check(is_right, "a client reads its own writes", f"{found} after {least}")
        except LostUpdate:
            trial.calls["lost updates"] += 1
            reports += 1
            trial.check(reports == 1, "a loss is reported once", number)
        except PASSING:
            pass


@user("create")
async def lists(trial: Trial, d: Client) -> None:
    """A listing has all records that its client has created, whichever groups hold them."""
    keys = []
    while await trial.going_on():
        keys.append(f"listed/{len(keys):03}")
        await trial.insist(partial(d.storage.create, keys[-1], "there"))
        page = await trial.insist(lambda: d.storage.records(prefix="listed/"))
        trial.check(list(page.records) == keys, "a listing is whole", f"{len(page.records)} of {len(keys)}")
