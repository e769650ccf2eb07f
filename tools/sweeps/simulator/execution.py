"""A simulated worker's step: performs the effects of the real state machine (`dida.worker.core`) in virtual time.

Its operator is a generator of storage calls, each of which is logged for the checker.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import groupby
from typing import Any

import attrs

from dida import errors
from dida.base.records import Access
from dida.base.timestamps import merged
from dida.base.versions import Version
from dida.errors import DidaError
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.grammar import epoch_in
from dida.protocols.wire.journal import MAX_CALLS, Call, History
from dida.protocols.wire.messages import Error, Fence, Fenced, No, Ok, Read, Reply, Request, UpdateIf, Write
from dida.protocols.wire.reasons import WaitKind
from dida.protocols.wire.results import PutResult
from dida.worker.core import effects
from dida.worker.core.effects import NotDeterministic, Outcome, StepFailed, StepLost, StepSuperseded
from dida.worker.core.step import StepMachine
from tools.sweeps.simulator.channel import Channel
from tools.sweeps.simulator.operators import (
    ACT,
    ATOMIC,
    CHANCE,
    EMIT,
    ERRBACK,
    FINISH,
    FLUSH,
    ONCE,
    REPORT,
    RETRIES,
    SLEEP,
    WAIT,
    Done,
    Raised,
    crc,
)
from tools.sweeps.simulator.process import Process
from tools.sweeps.simulator.runs import SimulatedRuns

RETRY_DELAYS = (0.0, 0.3, 1.5, 5.0)
"""The delays in seconds that simulated steps request with `Retry`. The longest outlasts a leader."""
RETRY_EVERY = 25
"""About one in this many storage calls is preceded by a `Retry`, in a simulation with durable runs."""
LONG_BACKOFF = 1.2
"""The retry backoff in seconds that about half of the durable runs use."""


class Execution:
    """Drives the real `StepMachine` for one step on a simulated worker."""

    def __init__(self, runs: SimulatedRuns, worker: Process, request: Execute) -> None:
        self.runs = runs
        self.worker = worker
        self.life = worker.life
        self.request = request
        self.work = StepMachine(runs.states[worker.name], request, 0.0, str).run()
        self.mine: list[Done] = []
        self.until = -1
        """The number of the last call known to be an update. Later calls must not be answered from the journal."""
        log = runs._logs.get((request.meta.run, request.epoch), [])
        self.log = [done for done in log if done.number < request.next * MAX_CALLS]

    def _alive(self) -> bool:
        return self.worker.alive and self.worker.life == self.life

    def _do(self, work: Callable[[], None]) -> None:
        self.worker.do(self.life, work)

    def _later(self, seconds: float, work: Callable[[], None]) -> None:
        self.runs.cluster.at(seconds, lambda: self._do(work))

    def _ask(
        self,
        group: int,
        request: Callable[[], Request],
        then: Callable[[Reply], None],
        *codes: str,
        avoid: int = 0,
        secures: str = "",
        waits: bool = False,
    ) -> None:
        self.runs.storage(
            group,
            request,
            lambda reply: self._do(lambda: then(reply)),
            (errors.SUPERSEDED, errors.SESSION_EXPIRED, errors.LOST_UPDATE, errors.STORAGE_FULL, *codes),
            began=float("inf") if waits else None,
            alive=self._alive,
            avoid=avoid,
            secures=secures,
            source=self.worker.name,
        )

    # --- effects --------------------------------------------------------------------------------

    def resume(self, given: Any = None) -> None:
        """Send the `StepMachine` the result of its last effect, and perform the next effect."""
        runs = self.runs
        try:
            effect = self.work.throw(given) if isinstance(given, Exception) else self.work.send(given)
        except StopIteration:
            return
        match effect:
            case effects.Fence(request):
                runs.fence(Fence(request.meta.run, epoch=request.epoch), self._fenced, self._ask)
            case effects.Attempt(request, history):
                self._attempt(request, history)
            case effects.Secure(_, written):
                self._secure(dict(written))
            case effects.Offer(to, request):
                target = runs.workers[to.worker]
                runs.ask(self.worker, target, lambda: runs.receive(target, request), self.resume)
            case effects.Ask(message):
                scheduler = runs.scheduler_of(self.worker, self.request)
                runs.ask(self.worker, scheduler, lambda: scheduler.on_report(message), self.resume)
            case effects.Report():
                runs.report(self.worker, effect, [*self.log, *self.mine])
                self.resume()
            case effects.TakeTurn(turn):
                self._later(0.002, lambda: runs.answer_turn(self.worker, turn, self.resume))
            case effects.Pause(seconds):
                self._later(seconds, self.resume)

    def _fenced(self, found: Error | list[Fenced]) -> None:
        if isinstance(found, Error):
            self.resume(DidaError(found.code, object=found.object))
            return
        self.log, self.mine = self._log_of_journal(found), []
        self.until = max((each.journal.call for group in found for each in group.updates), default=-1)
        self.resume(found)

    def _secure(self, written: dict[int, str]) -> None:
        if not written or self.runs.plan.replicas == 1:
            self.resume()
            return
        (replica, key), meta = written.popitem(), self.request.meta

        def read(reply: Reply) -> None:
            if not isinstance(reply, Error) or reply.code == errors.NO_SUCH_RECORD:
                self._secure(written)
            elif reply.code == errors.LOST_UPDATE:
                self._refused(reply)
            else:
                self.resume(DidaError(reply.code))

        ask = lambda: Read(key, after=meta.after)  # noqa: E731
        self._ask(self.runs.group_of(key), ask, read, errors.NO_SUCH_RECORD, avoid=replica, secures=meta.run)

    def _log_of_journal(self, groups: list[Fenced]) -> list[Done]:
        """Return the storage calls that the run made in its earlier steps.

        Each update gets the version from the storage's journal of the run. That version is new if the write was lost
        and then repeated.
        """
        steps: dict[int, list[Done]] = {}  # each as a whole: a later execution may have made fewer calls
        for _, log in sorted(self.runs._finished.get(self.request.meta.run, []), key=lambda each: each[0]):
            steps.update((step, list(calls)) for step, calls in groupby(log, lambda done: done.number // MAX_CALLS))
        made = {each.journal.call: each.version for group in groups for each in group.updates}
        before = (done for step in range(self.request.next) for done in steps.get(step, ()))
        return [_with_journal_version(done, made.get(done.number)) for done in before]

    # --- one attempt ----------------------------------------------------------------------------

    def _attempt(self, request: Execute, history: History) -> None:
        self.request, self.history, self.versions = request, history, request.meta.versions
        self.until = max([self.until, *(done.number for done in self.mine if done.verb != "r" and done.value is None)])
        self.mine = []
        self.result: PutResult | None = None
        self.generator = self.runs.program(request)
        self.channel = Channel(self.runs, self.worker, request)
        self._send(None)

    def _send(self, result: Any) -> None:
        try:
            call = self.generator.send(result)
        except StopIteration as end:
            self.channel.flush(partial(self._ended, str(end.value)))
            return
        except Raised as problem:
            self._raised(str(problem))
            return
        except StepFailed as problem:
            self._fail(problem, RETRIES.get(self.request.assignment.operator, 0))
            return
        if call[0] == SLEEP:
            self._later(float(call[1]), partial(self._send, None))
            return
        if call[0] == CHANCE:
            self._send(str(self.runs.rng.randrange(1000)))
            return
        if call[0] in (ACT, EMIT, FINISH, FLUSH, ONCE, REPORT, WAIT):
            self._live(*call)
            return
        if self._asks_for_retry():
            return
        verb, key, *rest = call
        self.value = rest[-1] if rest else ""
        try:
            made = self.history.call(verb, key, *rest)
        except DidaError as problem:
            self._fail(NotDeterministic(problem.words[0]))
            return
        if made.entry is not None and not made.entry.lost:
            self._later(0.0005, lambda: self._from_journal(made))
        elif seconds := self.runs.thinking_time():
            self._later(seconds, lambda: self._call_storage(made, verb, key, rest))
        else:
            self._call_storage(made, verb, key, rest)

    def _asks_for_retry(self) -> bool:
        """Occasionally abort the attempt as if it had raised `dida.Retry`, and return True if so."""
        step = self.request.assignment
        draw = crc(self.request.meta.run, str(step.attempt), str(self.history.calls))
        if draw % RETRY_EVERY or not self.runs.plan.durable or step.operator in ATOMIC:
            return False
        asked = StepFailed("raised dida.Retry")
        asked.retry_after = RETRY_DELAYS[draw % len(RETRY_DELAYS)]
        asked.wait_kind = WaitKind.REQUESTED
        self.channel.flush(partial(self._fail, asked))
        return True

    def _live(self, verb: str, *words: str) -> None:
        def recorded(reply: Ok | No) -> None:
            self._send(reply.object.get("value")) if isinstance(reply, Ok) else self._fail(StepFailed("superseded"))

        if verb == EMIT:
            self.channel.emit(*words)
            self._send(None)
        elif verb == ACT:
            self.runs.endings.setdefault(self.request.place[0], []).append(words[0])
            self._send(None)
        elif verb == REPORT:
            self.channel.report(words[0], words[1], recorded)
        elif verb == FINISH:
            self.result = PutResult(words[0], words[1])
            self._send(None)
        elif verb == FLUSH:
            self.channel.flush(partial(self._send, None))
        elif verb == ONCE:
            self.channel.once(words[0], words[1] if words[1:] else None, recorded)
        else:
            waits = StepFailed("raised Wait")
            waits.awaited = {words[0]: self.versions[words[0]]}
            self._fail(waits)

    def _from_journal(self, call: Call) -> None:
        assert call.entry is not None
        entry = call.entry.entry
        if call.number > self.until:
            self.runs.wrong.append(
                f"{self.request.meta.run} call {call.number} got what was read after the last update"
            )
        self.history.replayed(call)
        kind = entry[0]
        if kind == "r":
            version = Version.parse(entry[3])
            self.versions.setdefault(call.key, version)
            self._deliver(call, version, entry[4], entry[4])
        elif kind == "n":
            if entry[3] is None:
                self._deliver(call, None, "none", "no record")
                return
            version = Version.parse(entry[3])
            self.versions[call.key] = version
            self._deliver(call, version, f"no {entry[4]}", f"no {entry[4]}")
        elif kind == "u":
            version = Version.parse(entry[4])
            self.versions[call.key] = version
            self._deliver(call, version, None, True)
        else:
            self._deliver(call, None, entry[4], None)

    def _deliver(self, call: Call, version: Version | None, value: str | None, result: Any, free: bool = False) -> None:
        self.mine.append(Done(call.number, call.verb, call.key, version, value, free, self.value))
        self._send(result)

    def _call_storage(self, call: Call, verb: str, key: str, rest: list[str]) -> None:
        run, self.asked = self.request.meta.run, self.runs.cluster.now
        group = self.runs.group_of(key)
        # Other plans try what a failed call leaves.
        waits = self.runs.plan.starved and self.request.durable_step is not None
        if verb == "r":
            wanted = self.versions.get(key)
            self._ask(
                group,
                lambda: Read(key, wanted, after=self.request.meta.after),
                lambda reply: self._has_read(call, wanted, reply),
                errors.NO_SUCH_RECORD,
                errors.NO_SUCH_VERSION,
                waits=waits,
            )
            return
        id = f"{run}:{self.history.next_number()}"
        journal = self.history.journal(call, group)
        kind: Callable[..., Request] = Write if verb == "w" else UpdateIf
        self._ask(
            group,
            lambda: kind(key, *rest, id=id, retry=False, journal=journal, after=self.request.meta.after),
            lambda reply: self._has_updated(call, reply),
            waits=waits,
        )

    def _executed(self, call: Call, version: Version | None, value: str | None) -> None:
        key = (self.request.meta.run, call.number, f"{version} {call.value if value is None else value}")
        self.runs.executed.setdefault(key, []).append((self.asked, self.runs.cluster.now))

    def _has_read(self, call: Call, wanted: Version | None, reply: Reply) -> None:
        if isinstance(reply, Error):
            if reply.code == errors.NO_SUCH_RECORD:
                self.history.failed(call, DidaError(reply.code))
                self._executed(call, None, reply.code)
                self._deliver(call, None, reply.code, None)
            elif reply.code == errors.NO_SUCH_VERSION:
                self._fail(StepFailed("discarded"))
            else:
                self._refused(reply)
            return
        value, version = reply.words[0], Version.parse(reply.words[1])
        self.request.meta.after = merged(self.request.meta.after, reply.object["after"])
        if wanted is None:
            self.history.read(call, value, version)
        self.versions.setdefault(call.key, version)
        self._executed(call, version, value)
        self._deliver(call, version, value, value, free=wanted is not None)

    def _has_updated(self, call: Call, reply: Reply) -> None:
        if isinstance(reply, Error):
            if reply.code == errors.UNKNOWN_OUTCOME:
                self.history.unsure = True
                self._raised("unknown outcome")
            else:
                self._refused(reply)
            return
        self.request.meta.after = merged(self.request.meta.after, reply.object.get("after", {}))
        if isinstance(reply, Ok):
            version = Version.parse(reply.words[0])
            self.history.updated(call, version, self.runs.group_of(call.key), len(self.runs.clusters))
            self.versions[call.key] = version
            self._executed(call, version, None)
            self.runs.on_update(self.worker, self.request.meta.run, call.number, self.asked)
            if call.verb == "c":  # committed on all members, so the worker does not secure it
                self.runs.secured.setdefault(self.request.meta.run, set()).add((call.key, str(version)))
            if call.entry is not None:
                self.runs.made_again.add((self.request.meta.run, call.number))
            self._deliver(call, version, None, True)
        elif isinstance(reply, No):
            if not reply.words:
                self.history.refused(call, None)
                self._executed(call, None, "none")
                self._deliver(call, None, "none", "no record")
                return
            version, value = Version.parse(reply.words[0]), reply.words[1]
            self.history.refused(call, (version, value))
            self.versions[call.key] = version
            self._executed(call, version, f"no {value}")
            self._deliver(call, version, f"no {value}", f"no {value}")

    # --- ends -----------------------------------------------------------------------------------

    def _refused(self, error: Error) -> None:
        if error.code == errors.SUPERSEDED:
            self.resume(StepSuperseded(epoch_in(error.object)))
        elif error.code == errors.LOST_UPDATE:
            self.resume(StepLost(dict(error.object.get("lost", {})), _records(self.mine)))
        elif error.code == errors.UNAVAILABLE:
            self._raised(error.code)
        else:
            self._fail(StepFailed(error.code))

    def _raised(self, what: str) -> None:
        failed = StepFailed(f"raised {what}")
        failed.error = ("Raised", what) if what == ERRBACK else None
        if self.request.durable_step and crc(self.request.durable_step.run) % 2:
            failed.backoff = failed.max_backoff = LONG_BACKOFF
        self._fail(failed, RETRIES.get(self.request.assignment.operator, 0))

    def _fail(self, problem: StepFailed, retries: int = 0) -> None:
        problem.mark, problem.unsure, problem.retries = self.history.mark, self.history.unsure, retries
        self.resume(problem)

    def _ended(self, output: str) -> None:
        try:
            mark = self.history.end(output)
        except DidaError as problem:
            self._fail(NotDeterministic(problem.words[0]))
            return
        run, epoch = self.request.meta.run, self.request.epoch
        log = self.runs._logs[run, epoch] = [*self.log, *self.mine]
        self.runs._finished.setdefault(run, []).append((epoch, log))
        self.resume(Outcome(output, _records(self.mine), mark, result=self.result))


def _records(log: list[Done]) -> tuple[Access, ...]:
    """Convert a step's calls into the `Access` entries with which it reports its reads and writes."""
    how = {"w": "written", "c": "updated"}
    return tuple(
        Access(
            "read" if done.verb == "r" else how[done.verb] if done.value is None else "refused", done.key, done.version
        )
        for done in log
        if done.version is not None
    )


def _with_journal_version(done: Done, version: Version | None) -> Done:
    """Return a completed call with `version`, which the storage has recorded for it.

    Only a successful update can change. Its version is new if the write was lost and then repeated.
    """
    if done.value is not None or version in (None, done.version):
        return done
    return attrs.evolve(done, version=version)
