"""A client whose whole system is in this process: the real conversation, table of runs and replica, without sockets."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from threading import RLock
from typing import Any
from warnings import warn

from dida.addresses import NodeAddress
from dida.chains.run_record import RunRecord, outcome
from dida.chains.runs import Runs
from dida.chains.scheduling import LeastActive
from dida.chains.texts import raised
from dida.client.conversation import Ask, Call, Conversation
from dida.client.declared import Declared
from dida.client.outcomes import Outcome, Started
from dida.client.project import Project, project_around
from dida.client.sync import Client, Driver
from dida.errors import DidaError, NoSuchRun, TimedOut
from dida.functions.warnings import DidaWarning
from dida.ledger.ledger import check_plain_retry
from dida.ledger.signals import is_unread
from dida.security.client import Access
from dida.testing.app import app_for
from dida.testing.chains import START, LocalRun, Operator, driven
from dida.testing.ledger import WORKERS, LocalCatalog, LocalLedger
from dida.testing.memory import ADDRESS, MemoryStorage
from dida.wire import grammar
from dida.wire.durable import DURABLE, Retry, Retryable, Signal
from dida.wire.messages import Error, Ok, Reply, Request, Status, System
from dida.wire.runs import DONE, GOING_ON, Cancel, ListOperators, ListRuns, ListWorkers, Result, Run
from dida.wire.whole import whole
from dida.worker.code.loading import OperatorFolder
from dida.worker.runtime.policy import DEFAULT_TIMEOUT, policy_of

entered: list[LocalClient] = []
"""The clients whose `with` blocks are running. Django's tasks are enqueued on the last one."""


def local_client(folder: str = "operators") -> LocalClient:
    """Return a client whose runs execute in this process, on an empty storage. Names are looked up in `folder`,
    or by default in the project's `[app]`, whose middleware then applies too.

    It has the queues of the nearest `dida.toml`, but not its schedules, which would fire whenever a test skips time.
    """
    client = LocalClient(LocalSystem(folder))
    Declared(Project(queues=project_around(Path(folder)).queues)).apply(client)
    return client


class LocalClient(Client):
    """A client with virtual time. Waiting for a run skips its sleeps, delays and timeouts; `status` skips nothing."""

    def __init__(self, system: LocalSystem) -> None:
        super().__init__(_Conversation(system), drive=system)
        self.system = system

    def advance(self, seconds: float | timedelta) -> None:
        """Let virtual time pass, so that timers fire and schedules run."""
        with self.system.lock:
            self.system.durable.advance(seconds.total_seconds() if isinstance(seconds, timedelta) else seconds)

    def close(self) -> None:
        entered[:] = [each for each in entered if each.system is not self.system]
        self.system.durable.close()

    def __enter__(self) -> LocalClient:
        entered.append(self)
        return self


class _Conversation(Conversation):
    """Hands the functions themselves to the system, so they may be defined anywhere and patches apply."""

    def __init__(self, system: LocalSystem) -> None:
        super().__init__([str(ADDRESS.address)], "test", lambda: system.storage.node.now)
        self._system = system

    def names(self, operators: Sequence[Operator]) -> list[str]:
        self._system.catalog.add(operators)
        return super().names(operators)

    def result(self, run: Started, timeout: float | None) -> Call[Outcome]:
        if timeout != 0:
            with self._system.lock:
                self._system.durable.wait(run.id)
        try:
            return (yield from super().result(run, 0))
        except TimedOut as late:
            text = f"run {run.id} is waiting for {late.object.get('waiting_for', 'a step')}"
            raise TimedOut(text, object=late.object) from None


class LocalSystem(Driver):
    """Answers as scheduler, worker and storage node. A run is executed as soon as it is submitted."""

    def __init__(self, folder: str) -> None:
        super().__init__((), Access())
        self.storage = MemoryStorage()
        self._folder = folder
        self._runs = Runs(LeastActive(), "test")
        self._runs.policy.on_worker("w1")
        self.catalog = self._runs.catalog = LocalCatalog(folder)
        self.durable = LocalLedger(self._runs, self.catalog, self.storage, self._execute)
        self.lock = RLock()

    async def pause(self, seconds: float) -> None:
        with self.lock:
            self.storage.node.tick(seconds)

    async def ask(self, step: Ask) -> Reply:
        try:
            with self.lock:
                reply = self._answer(step.request)
        except DidaError as problem:
            reply = Error(problem.code, problem.words, problem.object)
        while self.durable.warnings:  # only now, since pytest may turn them into exceptions
            warn(self.durable.warnings.pop(0), DidaWarning, stacklevel=1)
        return grammar.decode_reply(grammar.encode_reply(reply))[1]

    def _answer(self, request: Request) -> Reply:
        runs, ledger = self._runs, self.durable.ledger
        match request:
            case Run():
                return self._start(request)
            case Result():
                run = self._find(request.run)
                if run.state == GOING_ON:
                    raise TimedOut(object={"state": GOING_ON, **outcome(run, detail=True)})
                return Ok((run.state, run.output if run.state == DONE else run.reason), outcome(run, detail=True))
            case Cancel():
                return self._settled(ledger.answer(request)) if self._find(request.run).more else Ok(("ended",))
            case Retryable() if not (run := self._find(request.run)).more:
                check_plain_retry(run, request)
                return Ok((run.id,))
            case Retry() if not (run := self._find(request.run)).more:
                reply = ledger.take_over(run, request)
                runs.remove(run)
                return self._settled(reply)
            case Signal():
                sent = self._settled(ledger.answer(request)).object
                is_unread(self.durable.ledger.jobs, sent["run"], sent["id"])
                return Ok()
            case _ if isinstance(request, DURABLE):
                return self._settled(ledger.answer(request))
            case ListRuns():
                request = request.at(START + self.durable.now())
                return Ok((), runs.listing(request, self._find(request.from_) if request.from_ else None))
            case ListOperators():
                if app := app_for(self._folder):
                    return Ok((), {"operators": app.files, "details": app.details(app.files)})
                folder = OperatorFolder(self._folder)
                return Ok((), {"operators": (found := folder.operators()), "details": folder.details(found)})
            case ListWorkers():
                return Ok((), {"workers": [{"id": "w1", "url": str(ADDRESS.address), "reachable": True}]})
            case System():
                return whole([ADDRESS], [NodeAddress("sc1", ADDRESS.address)])
            case Status():
                return Ok((), {"ready": True})
        return self.storage.node.answer(request)

    def _find(self, name: str) -> RunRecord:
        if (run := self._runs.shown(name)) is None:
            raise NoSuchRun(name)
        return run

    def _settled(self, reply: Ok) -> Ok:
        self.durable.settle()
        return reply

    def _start(self, it: Run) -> Ok:
        if known := self._runs.ids.known(it.id or "", it.input, it.operator, it.application):
            return Ok((known,), {"repeated": True})
        for name in it.operator:
            self.catalog.kind(name)
        known_durable = it.id in self.durable.ledger.jobs.retention.runs
        if it.durable or known_durable or any(map(self.catalog.is_flow, it.operator)):
            return self._settled(self.durable.ledger.answer(it))
        now = self.durable.now()
        run = self._runs.on_run(
            it.input, it.operator, it.after, WORKERS, now, it.id or "", it.application, call=it.call
        )
        run.start = START + now
        self._execute(run)
        return Ok((run.id,))

    def _execute(self, run: RunRecord) -> None:
        runs, now = self._runs, self.durable.now()
        request = runs.request(run, str(ADDRESS.address), (str(ADDRESS),), 0, now)
        kinds: list[Any] = []
        local = LocalRun(kinds, self.storage, None, None, False, run.defaults)
        try:
            for step in run.chain:
                kinds.append(
                    self.catalog.kind(step.operator, run.call.files.get(step.operator, "") if run.call else "")
                )
                policy_of(kinds[-1], DEFAULT_TIMEOUT)  # refuses the options that a worker would
            done, _ = driven(local.execute(request))
        except Exception as problem:  # noqa: BLE001 - whatever an operator raises is its failure
            at, error = local.request or request, raised(problem)
            sys.stderr.write(f"{error.trace}\n")  # as in a worker's log; pytest shows it if the test fails
            runs.on_printed(run.id, at.next, "", error.trace)
            reason = f"{at.assignment.operator} at position {at.place[1]} on w1 {error.reason}"
            reason += f" (tried {local.tries} times)" * (local.tries > 1)
            runs.on_failed(run.id, reason, now, at.next, at.chain[: at.next], at.meta.after)
            run.error, run.untouched = (error.kind, error.text), local.untouched
            run.failed_attempt = at.assignment.attempt
        else:
            run.stopped = local.stopped
            self.durable.warnings += (text for step in done.chain for text in step.warnings)
            runs.on_ended(run.id, done.chain, done.meta.after, now, epoch=done.epoch)
