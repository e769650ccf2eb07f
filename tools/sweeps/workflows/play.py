"""Plays a case on a test client: its actions first, and then whatever lets the workflow end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from attrs import Factory, define

from dida.errors import BadRequest, NoSuchRun, Unavailable
from dida.scheduler.ledger.store.rows import CANCELLED, DONE, ENDED, FAILED, PARKED
from dida.testing import local_client
from dida.testing.client import LocalClient
from tools.sweeps.workflows.application import KEYED_QUEUE, OPERATORS, WRONG, Stage, World, main
from tools.sweeps.workflows.cases import DAY, Case
from tools.sweeps.workflows.system import Workers

ACTIONS_WHILE_AWAY = 2
MAX_FINAL_ROUNDS = 300
MAX_FINAL_RETRIES = 2


@define
class Played:
    """What has become of a case."""

    world: World
    accepted: set[str] = Factory(set)
    """The kinds of the commands that were accepted. `drop` stands for a redo that has dropped signals."""
    redos: list[str] = Factory(list)
    """For each redo, the phase in which it found the workflow, or an empty string if it was refused."""
    has_lost_runs: bool = False
    """True if a week has passed between the failure of a call and a retry, so the call's run may be gone."""
    has_restarted_delay: bool = False
    """True if a redo has found a call with a wrong input in its delay. Its successor waits for the whole delay."""
    phase: str = ""
    reason: str = ""
    result: str | None = None
    left_open: list[str] = Factory(list)
    tallies: int = 0
    stream: list[list[str]] = Factory(list)
    """The items that no notice has superseded."""
    replies: dict[str, str] = Factory(dict)
    """The stored replies of the outermost workflow, by the value of their request."""


def play(case: Case, redos: Sequence[str] | None = None, start: float = 0.0) -> Played:
    """Play a case, which begins after `start` seconds.

    With the `redos` of an earlier play, this is its *twin*. It lacks what must not matter: new leaders and upgrades,
    and also the bug and the redos if one was accepted.
    """
    with local_client() as d:
        d.advance(start)
        player = _Player(d, case, redos)
        player.act()
        player.let_end()
        return player.outcome()


class _Player:
    def __init__(self, d: LocalClient, case: Case, original_redos: Sequence[str] | None) -> None:
        self._d, self._case, self._original_redos = d, case, original_redos
        self._scheduler = d.system.durable
        self._workers = Workers(self._scheduler)
        self._workers.stop_the_clock()
        has_bug = case.has_bug and not any(original_redos or ())
        self._world = Stage.world = World(case.program, self._scheduler, has_bug, Counter(case.broken))
        self._played = Played(self._world)
        self._actions_until_return = 0

        d.set_queue(KEYED_QUEUE, per_key=1)
        d.system.catalog.add(OPERATORS)
        self._run = main.enqueue("", case.restarts)

    @property
    def _phase(self) -> str:
        return self._scheduler.ledger.job(self._run.id).phase

    def act(self) -> None:
        for kind, argument in self._case.actions:
            if self._phase == DONE:
                break
            was_away = self._workers.are_away
            getattr(self, f"_{kind}")(argument)
            if was_away:
                self._actions_until_return -= 1
                if not self._actions_until_return:
                    self._workers.come_back()

    def let_end(self) -> None:
        """Let time pass, retry failures, and send signals only to the waits that have no timeout."""
        self._world.broken.clear()
        self._workers.come_back()
        retries = 0
        for _ in range(MAX_FINAL_ROUNDS):
            if self._phase in (FAILED, CANCELLED) and retries < MAX_FINAL_RETRIES:
                retries += 1
                self._retry(False)
            elif self._phase in (*ENDED, PARKED):
                break
            elif (pause := self._scheduler.ledger.jobs.tick()) < 30 * DAY:
                self._d.advance(pause + 1e-4)
            else:
                for run, history in list(self._scheduler.ledger.jobs.flows.histories.items()):
                    for name in sorted({each.name for each in history.open_waits.values() if each.name}):
                        self._send(run, name)
        self._d.advance(20)

    def outcome(self) -> Played:
        played, jobs = self._played, self._scheduler.ledger.jobs
        job = self._scheduler.ledger.job(self._run.id)
        played.phase, played.reason = job.phase, job.failure.reason if job.failure else ""
        played.result = job.steps[-1].output if job.steps else None
        played.left_open = [each.operator for each in jobs.all.values() if each.phase not in ENDED]
        played.tallies = self._d.state.get("tallies", int, default=0)
        if job.phase != DONE:
            return played

        items: list[Any] = []
        for item in self._run.stream():
            items = [*items, item] if item.kind == "item" else [each for each in items if not item.supersedes(each)]
        played.stream = [item.value for item in items]
        for run, name, value in self._world.sent:
            if run == job.id and name.endswith("?"):
                with suppress(BadRequest):
                    played.replies[value] = self._run.ask(name, value, str, key=value)
        return played

    def _attempt(self, kind: str, command: Callable[[], object]) -> bool:
        try:
            command()
        except (BadRequest, Unavailable, NoSuchRun):
            return False
        self._played.accepted.add(kind)
        return True

    def _send(self, run: str, name: str) -> None:
        job, sent = self._scheduler.ledger.find(run), self._world.sent
        if job is None or job.phase in ENDED:
            return
        value = f"{name}{sum(each[:2] == (run, name) for each in sent)}"
        sent.append((run, name, value))
        try:
            self._workers.deliver(run, name, value)
        except BadRequest:
            sent.pop()

    # --- the actions ----------------------------------------------------------------------------

    def _wait(self, seconds: float) -> None:
        self._d.advance(seconds)

    def _week(self, _: None) -> None:
        self._played.has_lost_runs |= self._workers.are_away
        for _day in range(8):
            has_failed_call = any(job.phase == FAILED for job in self._scheduler.ledger.jobs.all.values())
            self._played.has_lost_runs |= has_failed_call and self._phase not in ENDED
            if self._phase not in ENDED:  # or else it would be deleted
                self._d.advance(DAY)

    def _signal(self, name: str) -> None:
        for run in list(self._world.places):
            self._send(run, name)

    def _ask(self, name: str) -> None:
        self._signal(f"{name}?")

    def _fail(self, label: str) -> None:
        self._world.broken[label] = 1

    def _break(self, label: str) -> None:
        self._world.broken[label] = 999

    def _cancel(self, _: None) -> None:
        self._attempt("cancel", self._run.cancel)

    def _retry(self, may_continue: bool) -> None:
        if self._phase not in (FAILED, CANCELLED):
            return
        self._world.broken.clear()
        failed = (each.time for each in self._world.executions if not each.has_succeeded)
        self._played.has_lost_runs |= any(self._scheduler.now() - time > 7 * DAY for time in failed)
        if not self._attempt("retry", self._run.retry) and may_continue:
            self._attempt("continue", lambda: self._run.retry(continue_=True))

    def _away(self, seconds: float, is_noticed: bool = True) -> None:
        if not self._workers.are_away:
            self._workers.leave(is_noticed)
            self._actions_until_return = ACTIONS_WHILE_AWAY
            self._d.advance(seconds)

    def _stall(self, seconds: float) -> None:
        self._away(seconds, is_noticed=False)

    def _leader(self, _: None) -> None:
        if self._original_redos is None:
            self._workers.change_leader()
            self._played.accepted.add("leader")

    def _upgrade(self, _: None) -> None:
        if self._workers.are_away:
            return
        self._world.is_upgraded = True
        if self._original_redos is None:
            self._attempt("upgrade", lambda: self._d.upgrade(self._run.id))

    def _redo(self, signals: Any) -> None:
        played, phase = self._played, self._phase
        options: dict[str, Any] = {"redo": "total", "signals": signals, "waits": "keep"}
        if self._original_redos is not None:
            phase = self._original_redos[len(played.redos)] if len(played.redos) < len(self._original_redos) else ""
        elif not self._attempt("plan", lambda: self._run.check_retry(**options)):
            phase = ""
        played.redos.append(phase)
        if not phase:
            return

        self._world.has_bug = False
        # A call that is still queued would be made anew if its delay changed.
        queued = [job for job in self._scheduler.ledger.jobs.all.values() if not job.began and not job.ended]
        played.has_restarted_delay |= any(job.delay and WRONG in job.input for job in queued)
        self._world.repaired = {each.place for each in self._world.executions}
        self._world.repaired.difference_update((job.option("tags") or {}).get("place") for job in queued)
        if self._original_redos is None:
            if (plan := self._run.check_retry(**options)) and plan.dropped_signals:
                played.accepted.add("drop")
            self._run.retry(**options)
        elif phase in ENDED:
            self._attempt("retry", self._run.retry)
        else:
            self._scheduler.close()  # the next replay sees the repaired delays too
