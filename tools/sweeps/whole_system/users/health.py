"""A user that asks for the system's health, and compares the verdict with what becomes of its work."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from twisted.internet.defer import Deferred, gatherResults

from dida import RunFailed
from dida.client.awaited import Client, Run
from dida.client.requests.health import Health
from dida.client.system_client import connect_system
from tools.sweeps.whole_system.trial import PASSING, Trial
from tools.sweeps.whole_system.users.registry import user
from tools.sweeps.whole_system.world import address_of

MINUTE = 60.0
NOTICE_SECONDS = 40.0
"""How long a standstill may last before the status must give its reason."""
CATCH_UP_SECONDS = 10.0
"""How soon work must get through again once the status is `healthy`."""
LASTING_REASON = "updates were discarded"
"""The manual says that this reason lasts for an hour."""
CALM_SECONDS = MINUTE + 15
"""How long the user goes on after the last fault."""


class Work:
    """Sends a task every few seconds, and knows since when none has got through."""

    def __init__(self, trial: Trial, d: Client) -> None:
        self._trial = trial
        self._d = d
        self._last_send = self._last_end = trial.now
        self._open: dict[str, float] = {}
        """When each unfinished run was accepted."""

    async def send(self) -> None:
        trial, waits = self._trial, []
        while await _is_on(trial, 4):
            with suppress(*PASSING):
                run = await self._d.options(durable=True).submit("mark", "health")
                self._last_send = self._open[run.id] = trial.now
                waits.append(Deferred.fromCoroutine(self._await(run)))
        await gatherResults(waits, consumeErrors=True)

    async def _await(self, run: Run[Any]) -> None:
        with suppress(RunFailed):
            await run.value()
        self._last_end = self._trial.now
        del self._open[run.id]

    def is_stuck(self) -> bool:
        """Return True if all sends, or all due runs, have failed to get through for a minute."""
        now = self._trial.now
        due_since = min(self._open.values(), default=now)
        return now - self._last_send > MINUTE or now - max(due_since, self._last_end) > MINUTE


async def _is_on(trial: Trial, pause: float) -> bool:
    await trial.sleep(trial.rng.uniform(0.5, 1.5) * pause)
    return trial.is_striking or trial.calm_since is None or trial.now < trial.calm_since + CALM_SECONDS


async def _ask(trial: Trial, id: str) -> tuple[Health, bool]:
    """Return the health that a new client gets at a node's address, and whether it learns of a scheduler there."""
    async with await connect_system(trial.hosts["@asks_for_health"], str(address_of(id))) as d:
        return await d.health(), any(node.role == "scheduler" for node in await d.status())


async def _judge(trial: Trial, work: Work) -> None:
    while await _is_on(trial, 10):
        began, was_stuck, standstill, calm_since = trial.now, work.is_stuck(), trial.standstill, trial.calm_since
        id = trial.rng.choice(trial.node_ids)
        try:
            health, sees_scheduler = await _ask(trial, id)
        except PASSING as problem:
            health, sees_scheduler = Health("down", (str(problem),)), False
        trial.calls["health checks"] += 1

        seen = f"at {id}: {health}"
        if was_stuck and sees_scheduler:
            trial.calls["health checks of stuck work"] += 1
            if health.verdict == "healthy":  # the system may have recovered since the last send
                await trial.sleep(CATCH_UP_SECONDS)
                trial.check(not work.is_stuck(), "the status is not healthy while work is stuck", seen)
        has_lasted = standstill is not None and standstill is trial.standstill
        if standstill and has_lasted and began > standstill.since + NOTICE_SECONDS and sees_scheduler:
            trial.calls["health checks in standstills"] += 1
            is_named = any(reason.startswith(standstill.reason) for reason in health.reasons)
            trial.check(is_named, f"the status says that {standstill.reason} …", seen)
        if calm_since is not None and calm_since == trial.calm_since and began > calm_since + MINUTE:
            reasons = [each for each in health.reasons if not (trial.kinds and each.startswith(LASTING_REASON))]
            trial.check(not reasons, "the status is healthy without a fault", seen)


@user("run")
async def asks_for_health(trial: Trial, d: Client) -> None:
    """The status is not `healthy` once work has been stuck for a minute, and is again a minute after the last fault."""
    work = Work(trial, d)
    await gatherResults(map(Deferred.fromCoroutine, (work.send(), _judge(trial, work))), consumeErrors=True)
