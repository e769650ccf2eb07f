"""A simulated scheduler that takes part in the ledger: stands in for `dida.scheduler.election` and `.durable`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from dida import errors
from dida.chains.messages import Adopt, Permit, Reassign, ReportTo
from dida.chains.run_record import RunRecord
from dida.errors import DidaError, Unavailable
from dida.ledger.children import Children
from dida.ledger.effects import Interrupt, Launch, Release, Surroundings
from dida.ledger.leadership import POLL, Leadership, RoleChanged, Sleep
from dida.ledger.ledger import Ledger
from dida.simulate.audit import Audit
from dida.simulate.flows import FLOWS
from dida.simulate.followers import Followers
from dida.simulate.operators import PROGRAMS, Done
from dida.simulate.process import Process
from dida.simulate.runs import LOSS, SimulatedRuns
from dida.simulate.scheduler import Scheduler
from dida.wire import grammar
from dida.wire.flows import Turn
from dida.wire.messages import Error, Fence, Fenced, Ok, Reply, Request
from dida.wire.runs import DONE, GOING_ON

STORAGE = "storage"
"""The name of all storage nodes in a partition."""
THREADS = 3
REPORT_PATIENCE = 0.5
"""Seconds for which a new leader waits for the reports of the workers."""


class Candidate(Scheduler):
    """Leads or stands by. Its wall clock is wrong by up to a second, differently in each life."""

    world: SimulatedRuns
    final = (*Scheduler.final, errors.LOST_UPDATE, errors.NO_SUCH_RECORD)

    def __init__(self, name: str, world: SimulatedRuns, audit: Audit, followers: Followers) -> None:
        super().__init__(name, world)
        self._audit = audit
        self._followers = followers

    def start(self) -> None:
        self._reset()
        catalog, skew = self.table.catalog, 1000 + self.world.rng.uniform(-1, 1)
        for id in self.world.workers:
            catalog.on_list(id, [*PROGRAMS, *FLOWS], flows=FLOWS)
            catalog.threads[id] = THREADS
        around = Surroundings(self.now, lambda: self.now() + skew, lambda: THREADS * len(self.places()), catalog)
        self.state = Leadership(self.url, self.incarnation, around)
        self.children: Children | None = None
        self._introduced: set[str] = set()
        self._work = self.state.run()
        self._sleep: Sleep | None = None
        self._advance()

    @property
    def certain(self) -> bool:
        return self.state.certain

    def _later(self, seconds: float, work: Callable[[], None]) -> None:
        self.world.cluster.at(seconds, partial(self.do, self.life, work))

    def ask_storage(self, shard: int, request: Callable[[], Request], then: Callable[[Reply], None]) -> None:
        if (self.name, STORAGE) in self.world.cut:
            self._later(LOSS, partial(then, Error(errors.UNAVAILABLE)))
        else:
            super().ask_storage(shard, request, then)

    # --- the election ---------------------------------------------------------------------------

    def _advance(self, reply: Reply | None = None) -> None:
        self._sleep = None
        if isinstance(reply, Error):
            step = self._work.throw(DidaError(reply.code, *reply.words, object=reply.object))
        else:
            step = self._work.send(reply)
        match step:
            case Sleep():
                self._sleep = step
                self._later(step.seconds, partial(self._end_sleep, step))
            case Request():
                self._audit.on_request(step)
                self.ask_storage(0, lambda: step, partial(self._stored, step))
            case RoleChanged():
                self._on_role()
                self._advance()
            case list():
                for effect in step:
                    self._perform(effect)
                self._advance()
        self._send_turns()

    def _stored(self, request: Request, reply: Reply) -> None:
        self._audit.on_reply(request, reply)
        self._advance(grammar.decode_reply(grammar.encode_reply(reply))[1])

    def _end_sleep(self, sleep: Sleep) -> None:
        if self._sleep is sleep:
            self._advance()

    def _wake(self) -> None:
        if self._sleep is not None and self._sleep.light:
            self._later(0.0, partial(self._end_sleep, self._sleep))

    def _on_role(self) -> None:
        if ledger := self.state.ledger:
            self.world.cluster.say(f"{self.name} LEADS in term {ledger.term}")
            self.children, self.table.began = Children(ledger, self.table), self.now()
            self._introduced = set()
            self._launched = False
            ledger.table.effects.append(partial(self._begin_term))
        elif self.children is not None:
            self.world.cluster.say(f"{self.name} STEPS DOWN")
            self.children.close()
            self.children = None
            self.table.life += "'"

    def _begin_term(self) -> None:
        """Once the inherited children are launched, the workers may report them."""
        self._launched, self.table.began = True, self.now()
        self._introduce()

    def _introduce(self) -> None:
        def answered(incarnation: str, reply: Reply | DidaError) -> None:
            if not isinstance(reply, Ok):
                self._introduced.discard(incarnation)

        assert self.state.leader is not None
        report = ReportTo(self.url, life=self.table.life, term=self.state.leader.term, aliases=self.state.leader.urls)
        for worker in self.world.workers.values():
            if worker.incarnation not in self._introduced:
                self._introduced.add(worker.incarnation)
                arrive = partial(self._followers.follow, worker, report)
                self.world.ask(self, worker, arrive, partial(answered, worker.incarnation))

    # --- leading --------------------------------------------------------------------------------

    def _ledger(self) -> Ledger:
        if self.state.ledger is None or not self.state.certain:
            raise Unavailable("no scheduler is leading")
        return self.state.ledger

    def submit(self, request: Request, then: Callable[[Ok], None]) -> None:
        """Apply a client's request, and reply once that is committed. Raises DidaError."""
        ledger = self._ledger()
        ledger.table.effects.append(partial(then, ledger.answer(request)))
        self._wake()

    def _perform(self, effect: object) -> None:
        assert self.children is not None
        match effect:
            case Launch():
                if not (run := self.children.launch(effect, self.places() if self.certain else {})).waits:
                    self.dispatch(run)
            case Release(child):
                self.world.forget(child)
            case Interrupt(child, gently):
                self.take(self.children.interrupt(child, gently), [])
            case partial():
                effect()

    def _send_turns(self) -> None:
        if ledger := self.state.ledger:
            for name, turn in list(ledger.turns.due(self.places())):
                worker = self.world.workers[name]
                self.world.ask(
                    self, worker, partial(self._followers.turn, worker, turn), partial(self._turned, ledger, turn)
                )

    def _turned(self, ledger: Ledger, turn: Turn, reply: Reply | DidaError) -> None:
        if isinstance(reply, DidaError):
            ledger.turns.on_lost(turn)
        else:
            ledger.turns.on_reply(turn, reply.object.get("turned"))
        self._send_turns()
        self._wake()

    def tick(self) -> None:
        self._wake()
        if self.state.ledger is not None:
            self.state.ledger.turns.tick(self.places())
        if self.children is not None and self._launched:
            self._introduce()
            if self.certain and self.now() >= self.table.began + REPORT_PATIENCE:
                for run in self.children.resume(self.places()):
                    if run.state == GOING_ON:
                        self.dispatch(run)
                    else:
                        self.take(run, [])
        super().tick()

    def answer(self, message: Request, log: Sequence[Done] = ()) -> Reply:
        if isinstance(message, Permit):
            return self._ledger().answer(message)
        stale = not isinstance(message, Adopt) and getattr(message, "run", "") not in self.table
        return Ok() if stale or (isinstance(message, Reassign) and not self.certain) else super().answer(message, log)

    def take(self, run: RunRecord | None, log: list[Done]) -> None:
        if run is None:
            return
        assert self.children is not None
        assert run.parent is not None
        self.world.cluster.say(f"{self.name}: {run.id} {run.state.upper()} in epoch {run.epoch} {run.reason}")
        if run.state == DONE:
            self._audit.logs[run.parent.term, run.id] = log
            self.children.on_done(run)
            self._send_turns()
            self._wake()
            return
        for worker in self.world.workers.values():
            self.world.ask(self, worker, partial(self._cancel_at, worker, run.id), lambda reply: None)
        self._fence(self.children, run)

    def _cancel_at(self, worker: Process, child: str) -> Reply:
        """An operator that is running goes on, as a thread does."""
        self.world.states[worker.name].steps.cancel(child)
        return Ok()

    def _fence(self, children: Children, run: RunRecord) -> None:
        def fenced(found: Error | list[Fenced]) -> None:
            if isinstance(found, list) or found.code == errors.SESSION_EXPIRED:
                children.on_fenced(run, epoch, found if isinstance(found, list) else None)
                self._wake()
                return
            if found.code == errors.SUPERSEDED:
                run.epoch = grammar.epoch_in(found.object)
            self._later(POLL, partial(self._fence, children, run))

        if children is not self.children:
            return
        if not self.certain:
            fenced(Error(errors.UNAVAILABLE))
        else:
            epoch = self.table.seal(run)
            self.world.fence(Fence(run.id, epoch=epoch), fenced, self.ask_storage)
