"""A client whose whole system is in this process: the real conversation, table of runs and replica, without sockets."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from threading import RLock
from typing import Any

from dida.addresses import NodeAddress
from dida.chains.run_record import RunRecord, outcome
from dida.chains.runs import Runs
from dida.chains.scheduling import LeastActive
from dida.chains.texts import raised
from dida.client.conversation import Ask, Conversation
from dida.client.sync import Client, Driver
from dida.errors import DidaError
from dida.functions.definition import name_of
from dida.security.client import Access
from dida.testing.chains import START, LocalRun, Operator, driven, kind_of
from dida.testing.memory import ADDRESS, MemoryStorage
from dida.wire import grammar
from dida.wire.messages import Error, Ok, Reply, Request, Status, System
from dida.wire.runs import DONE, Cancel, ListOperators, ListRuns, ListWorkers, Result, Run
from dida.wire.whole import whole
from dida.worker.code.loading import OperatorFolder

WORKERS = {"w1": (ADDRESS.address.host, ADDRESS.address.port)}


def local_client(folder: str = "operators") -> Client:
    """Return a client whose runs execute in this process, on an empty storage. Names are looked up in `folder`."""
    system = LocalSystem(folder)
    return Client(_Conversation(system), drive=system)


class _Conversation(Conversation):
    """Hands the functions themselves to the system, so they may be defined anywhere and patches apply."""

    def __init__(self, system: LocalSystem) -> None:
        super().__init__([str(ADDRESS.address)], "test", lambda: system.storage.node.now)
        self._system = system

    def names(self, operators: Sequence[Operator]) -> list[str]:
        self._system.given.update((name_of(each), each) for each in operators if callable(each))
        return super().names(operators)


class LocalSystem(Driver):
    """Answers as scheduler, worker and storage node. A run is executed as soon as it is submitted."""

    def __init__(self, folder: str) -> None:
        super().__init__((), Access())
        self.storage = MemoryStorage()
        self.given: dict[str, Operator] = {}
        self._folder = folder
        self._runs = Runs(LeastActive(), "test")
        self._runs.policy.on_worker("w1")
        self._turn = RLock()

    async def pause(self, seconds: float) -> None:
        with self._turn:
            self.storage.node.tick(seconds)

    async def ask(self, step: Ask) -> Reply:
        try:
            with self._turn:
                reply = self._answer(step.request)
        except DidaError as problem:
            reply = Error(problem.code, problem.words, problem.object)
        return grammar.decode_reply(grammar.encode_reply(reply))[1]

    def _answer(self, request: Request) -> Reply:
        runs = self._runs
        match request:
            case Run():
                known = runs.ids.known(request.id or "", request.input, request.operator, request.application)
                return Ok((known,), {"repeated": True}) if known else Ok((self._start(request).id,))
            case Result():
                run = runs[request.run]
                return Ok((run.state, run.output if run.state == DONE else run.reason), outcome(run, detail=True))
            case Cancel():
                runs[request.run]
                return Ok(("ended",))
            case ListRuns():
                return Ok((), runs.listing(request, runs[request.from_] if request.from_ else None))
            case ListOperators():
                folder = OperatorFolder(self._folder)
                return Ok((), {"operators": (found := folder.operators()), "details": folder.details(found)})
            case ListWorkers():
                return Ok((), {"workers": [{"id": "w1", "url": str(ADDRESS.address), "reachable": True}]})
            case System():
                return whole([ADDRESS], [NodeAddress("sc1", ADDRESS.address)])
            case Status():
                return Ok((), {"ready": True})
        return self.storage.node.answer(request)

    def _start(self, it: Run) -> RunRecord:
        kinds: list[Any] = [kind_of(self.given.get(name, name), self._folder) for name in it.operator]
        runs, now = self._runs, self.storage.node.now
        run = runs.on_run(it.input, it.operator, it.after, WORKERS, now, it.id or "", it.application)
        run.start = START + now
        request = runs.request(run, str(ADDRESS.address), (str(ADDRESS),), 0, now)
        local = LocalRun(kinds, self.storage, None, None, False)
        try:
            done, _ = driven(local.execute(request))
        except Exception as problem:  # noqa: BLE001 - whatever an operator raises is its failure
            at, error = local.request or request, raised(problem)
            sys.stderr.write(f"{error.trace}\n")  # as in a worker's log; pytest shows it if the test fails
            runs.on_printed(run.id, at.next, "", error.trace)
            reason = f"{at.assignment.operator} at position {at.next} on w1 {error.reason}"
            runs.on_failed(run.id, reason, now, at.next, at.chain[: at.next], at.meta.after)
        else:
            runs.on_ended(run.id, done.chain, done.meta.after, now)
        return run
