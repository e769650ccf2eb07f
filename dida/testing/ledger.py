"""The real ledger in the process of a test: its records are a dictionary, and its time passes only on request."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from dida.chains.catalog import Catalog, Places
from dida.chains.run_record import RunRecord
from dida.chains.runs import Runs
from dida.errors import DidaError
from dida.flows.definition import FlowDefinition
from dida.flows.sessions import Sessions
from dida.functions.definition import file_of, name_of
from dida.ledger.children import Children
from dida.ledger.effects import Changed, Interrupt, Launch, Surroundings
from dida.ledger.ledger import Ledger
from dida.ledger.queues import NEVER
from dida.ledger.rows import DONE, ENDED, PARKED, Schedule
from dida.ledger.table import Table
from dida.ledger.views import Views
from dida.testing.app import app_for
from dida.testing.chains import START, Operator, driven, kind_of
from dida.testing.memory import ADDRESS, MemoryClient, MemoryStorage
from dida.wire.flows import Turn
from dida.wire.runs import GOING_ON

WORKERS = {"w1": (ADDRESS.address.host, ADDRESS.address.port)}
THREADS = 100
MAX_TIMERS = 100_000
"""The most timers that fire while a test waits for one run."""


class LocalCatalog(Catalog):
    """The operators of a test: the functions that it has `given`, and those of a folder."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        self.given: dict[str, Operator] = {}
        self._by_file: dict[str, dict[str, Operator]] = {}
        self.threads["w1"] = THREADS
        self.is_app = app_for(folder) is not None
        self._folder = folder

    def add(self, operators: Iterable[Operator]) -> None:
        """Take note of the functions and classes among these."""
        for each in filter(callable, operators):
            self.given[name_of(each)] = self._by_file.setdefault(name_of(each), {})[file_of(each)] = each

    def kind(self, name: str, file: str = "") -> type[Any]:
        """Return an operator's class. `file` decides between several of that name. Raises DidaError."""
        rivals = self._by_file.get(name, {})
        return kind_of(rivals[file] if len(rivals) > 1 and file in rivals else self.given.get(name, name), self._folder)

    def is_flow(self, name: str, code: str = "") -> bool:
        try:
            return isinstance(getattr(self.kind(name), "definition", None), FlowDefinition)
        except DidaError:
            return False  # running it says what is wrong

    def with_flow(self, name: str, code: str, workers: Places) -> list[str]:
        return list(workers)

    def all_found(self, *arguments: object, **options: object) -> bool:
        return True


class LocalLedger:
    """Does one thing at a time. `execute` runs a child to its end."""

    def __init__(
        self, runs: Runs, catalog: LocalCatalog, storage: MemoryStorage, execute: Callable[[RunRecord], None]
    ) -> None:
        self.turns = 0
        self.crashes: Callable[[int], bool] = lambda turn: False
        """Whether scheduler and worker lose their memory before the turn of that number."""
        self.records: dict[str, str] = {}
        self.warnings: list[str] = []
        """Those that the test has not been shown yet."""
        self._runs = runs
        self._catalog = catalog
        self._storage = storage
        self._execute = execute
        self._skipped = 0.0
        self._around = Surroundings(self.now, lambda: START + self.now(), lambda: THREADS, catalog)
        self._load(1)

    def now(self) -> float:
        """Return the seconds of virtual time so far."""
        return self._storage.node.now + self._skipped

    def _load(self, term: int) -> None:
        self.ledger = Ledger(Table(self.records), self._around, term, {}, set())
        self._children = Children(self.ledger, self._runs)
        self._runs.durable = Views(self.ledger, self._runs)
        self._sessions = Sessions()
        self._launched: deque[RunRecord] = deque()

    def crash(self) -> None:
        """Lose everything but the records."""
        self._children.close()
        self.close()
        self._load(self.ledger.term + 1)

    def close(self) -> None:
        """Discard the coroutines of waiting flows."""
        self._sessions.evict(0)
        self._close_evicted()

    def _close_evicted(self) -> None:
        while self._sessions.evicted:
            self._sessions.evicted.pop().close()

    def settle(self) -> None:
        """Do all that can be done without time passing."""
        crashed = 0
        while True:
            self.ledger.tick()
            if self._commit():
                continue
            if due := next(self.ledger.turns.due(WORKERS), None):
                if crashed <= self.turns and self.crashes(self.turns + 1):
                    crashed = self.turns + 1
                    self.crash()
                else:
                    self._turn(due[1])
            elif not self._launched:
                return
            elif (run := self._launched.popleft()).state == GOING_ON:
                self._execute(run)
                self._record(run)

    def _commit(self) -> bool:
        writes, effects = self.ledger.table.flush()
        for key, text in writes.items():
            if text is None:
                self.records.pop(key, None)
            else:
                self.records[key] = text
        for effect in effects:
            match effect:
                case Changed():
                    self.ledger.jobs.on_saved(effect)
                case Launch():
                    self._launched.append(run := self._children.launch(effect, WORKERS))
                    if run.waits:
                        self._runs.begin_again(run, WORKERS, self.now())
                case Interrupt(child, gently) if ended := self._children.interrupt(child, gently):
                    self._record(ended)
        return bool(effects)

    def _record(self, run: RunRecord) -> None:
        self._children.remember(run)
        if run.state == DONE:
            self._children.on_done(run)
        else:
            epoch = self._runs.seal(run)
            shards = driven(MemoryClient(self._storage).fence(run.id, epoch, self._storage.deadline))
            self._children.on_fenced(run, epoch, shards)

    def _turn(self, turn: Turn) -> None:
        self.turns += 1
        replay, reply = self._sessions.take(turn), None
        if replay or not turn.number:
            replay = replay or self._catalog.kind(turn.flow, turn.file).definition.replay(
                turn.run, turn.input, turn.scheduled
            )
            replay.mistakes.strict = self._catalog.is_app
            self._sessions.keep(turn, replay, reply := replay.turn(turn.events))
            self.warnings += (text for text in reply.warnings if text not in self.ledger.job(turn.run).warnings)
            self._catalog.add(replay.targets)
        self._close_evicted()
        self.ledger.turns.on_reply(turn, reply)

    def wait(self, run: str) -> None:
        """Skip from timer to timer until a run has ended, or time cannot help it."""
        if job := self.ledger.find(run):
            self.settle()  # the storage's calls take time too
        for _ in range(MAX_TIMERS):
            job = job and self.ledger.find(job.id)
            if job is None or job.phase in (*ENDED, PARKED) or (pause := self.ledger.jobs.tick()) == NEVER:
                return
            self._skip(pause)

    def advance(self, seconds: float) -> None:
        """Let time pass, stopping at each timer and each time of a schedule."""
        ends = self.now() + seconds
        while self.now() < ends:
            times = (each.next - self._around.wall() for each in self.ledger.table[Schedule].values() if each.next)
            self._skip(min(ends - self.now(), self.ledger.jobs.tick(), *(time for time in times if time > 0)))

    def _skip(self, seconds: float) -> None:
        self._skipped += max(seconds, 1e-6)
        self.settle()
