"""The simulated storage clients: sessions that perform one operation at a time, and retry when they must.

The module is a little long because sending requests and interpreting their replies belong together.
"""

from __future__ import annotations

from random import Random
from typing import Any

from attrs import Factory, define

from dida import errors
from dida.base.timestamps import Timestamp, merged
from dida.base.versions import MAX_NUMBER, Version
from dida.errors import BadRequest
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import (
    Create,
    Delete,
    Error,
    No,
    Ok,
    Read,
    Replace,
    Reply,
    Update,
    UpdateIf,
    Write,
    vocabulary,
)
from tools.sweeps.simulator.history import FAILED, FOREVER, LOST, NO, OK, UNKNOWN, Event, History
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node, name_of
from tools.sweeps.simulator.plan import NEVER, Plan
from tools.sweeps.simulator.witness import Witness

INITIAL = "initial"
DEADLINE = 1.0
"""The base deadline of a request, in seconds.

The sessions triple it in the fault-free phase, and the bank's tellers start with half of it. Both add twice the gossip
delay.
"""
SLACK = 0.1
"""Seconds by which a reply may miss its deadline, to allow for ticks and network delay."""
MAX_RETRY_SECONDS = 4.0
"""Seconds after which a client stops retrying an update. The limit does not apply after `Clients.stop`."""
CALM_OPERATIONS = 3
"""How many operations each session performs in the final, fault-free phase."""


def is_deleted_now_and_then(key: str) -> bool:
    """Return True for the keys whose records the workload repeatedly creates and deletes."""
    return key.startswith("del")


@define(eq=False)
class Session:
    """The state of one simulated client.

    It sends one operation at a time, normally with its causal timestamp. Most updates have an id, which their retries
    repeat.
    """

    number: int
    node: str
    after: Timestamp = Factory(dict)
    values: dict[str, str] = Factory(dict)
    versions: dict[str, Version] = Factory(dict)
    count: int = 0
    lives: int = 0
    """The session number that is part of this client's update ids.

    It is incremented when the client abandons an update. The storage then does not forget the abandoned update's id.
    """
    event: Event | None = None
    with_id: bool = True
    plain: bool = False
    """True if the current operation is sent without options: only a key and a value.

    The checkers treat such an operation as a separate session.
    """
    tries: int = 0
    uncertain: bool = False
    """True if an earlier try may have taken effect."""
    asks: int = 0
    token: Any = None
    left: int = CALM_OPERATIONS

    @property
    def name(self) -> str:
        return f"c{self.number}"


class Clients:
    """All sessions, and the history of what they did."""

    def __init__(self, cluster: Cluster, plan: Plan, rng: Random, fast_rng: Random, wrong: list[str]) -> None:
        """Set up the clients.

        `fast_rng` only chooses which requests are sent without options. Keeping it separate leaves the numbers drawn
        from `rng` unchanged in simulations without such requests.
        """
        self.cluster = cluster
        self.plan = plan
        self.rng = rng
        self.fast_rng = fast_rng
        self.wrong = wrong
        self.history: History = []
        self.sessions: list[Session] = []
        self.calm = False
        self.stopping = False
        self.witness = Witness(cluster, plan, self._report)
        self.writers: dict[str, list[Event]] = {}
        """The acknowledged updates of each session, by the session name in their update ids."""
        self._expected: dict[Any, tuple[int, int]] = {}
        """The requests that must be answered by their deadline.

        Each maps to its node's epoch and pause count when the request arrived. A node that has crashed or paused since
        then need not answer.
        """
        self._taken_in_view: set[Any] = set()
        """The requests that reached their node while it was still a member of its view."""
        mine = [i for i in range(100 * plan.keys) if all(cluster.holds(f"{kind}{i}") for kind in ("cas", "mix"))]
        self.keys = [f"{kind}{i}" for kind in ("cas", "mix") for i in mine[: plan.keys]]
        if plan.deletes:
            self.keys += [f"del{i}" for i in range(100) if cluster.holds(f"del{i}")][: plan.keys]
        cluster.on_crash = self._crashed

    # --- the course of it -----------------------------------------------------------------------

    def prepare(self) -> None:
        """Write an initial value to every key, except those that the workload deletes."""
        for key in self.keys:
            if is_deleted_now_and_then(key):
                continue
            self.history.append(Event("prepare", "write", key, self.cluster.now, f"{INITIAL}-{key}"))
            self._prepare(len(self.history) - 1)

    def _prepare(self, number: int, session: str = "prepare", reads: bool = False) -> None:
        event = self.history[number]
        assert event.value is not None
        request = Read(event.key, latest=True) if reads else Write(event.key, event.value, id=f"{session}:{number}")
        self.cluster.ask(next(iter(self.cluster.nodes)), request, ("prepare", number, session, reads))

    def _on_prepared(self, number: int, session: str, reads: bool, reply: Reply) -> None:
        """Handle the reply to a key's initial write, and retry if it failed.

        After a `session-expired` error, the key is read to find out whether the write took effect. If it did not, the
        write is repeated in a new session.
        """
        if isinstance(reply, Ok):
            event = self.history[number]
            event.outcome, event.version, event.returned = OK, Version.parse(reply.words[-1]), self.cluster.now
            return
        if isinstance(reply, Error) and reply.code == errors.SESSION_EXPIRED:
            reads = True
        elif isinstance(reply, Error) and reply.code == errors.NO_SUCH_RECORD:
            session, reads = f"{session}-{number}", False
        self.cluster.at(0.05, lambda: self._prepare(number, session, reads))

    @property
    def prepared(self) -> bool:
        return all(event.outcome == OK for event in self.history)

    def begin(self) -> None:
        urls = list(self.cluster.nodes)
        for number in range(self.plan.clients):
            session = Session(number, self.rng.choice(urls))
            self.sessions.append(session)
            self.cluster.at(self.rng.random() * 0.1, lambda s=session: self._next(s))  # type: ignore[misc]
        self.cluster.at(self.rng.expovariate(1.0), self._send_impossible_timestamp)

    def stop(self) -> None:
        """Begin no further operations; retry the unanswered ones until they are answered."""
        self.stopping = True

    def settle(self) -> None:
        """Start the final, fault-free phase, in which each session does a few more operations.

        A refusal then counts as a violation, unless the plan's limits can explain it.
        """
        self.stopping = False
        self.calm = True
        for session in self.sessions:
            self._next(session)

    @property
    def answered(self) -> bool:
        return all(session.event is None for session in self.sessions)

    @property
    def unanswered(self) -> list[Event]:
        return [session.event for session in self.sessions if session.event is not None]

    def _report(self, text: str) -> None:
        self.cluster.say(f"WRONG {text}")
        self.wrong.append(text)

    # --- asking ---------------------------------------------------------------------------------

    def _next(self, session: Session) -> None:
        session.event = session.token = None
        if self.stopping or session.left <= 0:
            return
        if self.calm:
            session.left -= 1
        rng = self.rng
        if rng.random() < 0.2:
            session.node = rng.choice(list(self.cluster.nodes))
        key = rng.choice(self.keys)
        mixed = key.startswith("mix")
        session.count += 1
        session.tries = 0
        session.uncertain = False
        session.with_id = rng.random() < 0.9
        event = session.event = Event(session.name, "read", key, self.cluster.now)
        roll, old, value = rng.random(), session.values.get(key), f"{session.name}.{session.count}"
        if is_deleted_now_and_then(key):
            self._choose(event, roll, value, old, session.versions.get(key))
        elif mixed and roll < 0.35:
            event.verb, event.value, event.everywhere = "write", value, session.count % 3 == 0
        elif old is not None and roll < (0.6 if mixed else 0.65):
            event.verb, event.value, event.old = "updateif", value, old
        elif roll < 0.85 and not mixed or roll < 0.7:
            event.latest = True
        elif roll > 0.97:
            event.wanted = session.versions.get(key)
        session.plain = self._may_be_plain(event) and self.fast_rng.random() < self.plan.plain
        if session.plain:
            session.with_id = False
            event.session = f"{session.name}.{session.count}"
        self.history.append(event)
        self._try(session)

    def _choose(self, event: Event, roll: float, value: str, old: str | None, version: Version | None) -> None:
        """Choose an operation on a key that is repeatedly deleted. The session last saw `old` and `version`."""
        if roll < 0.25:
            event.verb, event.value = "create", value
        elif roll < 0.35:
            event.verb = "delete"
        elif roll < 0.7 and old is not None:
            event.verb = "delete" if roll < 0.45 else "replace" if roll < 0.6 else "updateif"
            event.value, event.old = value if event.verb != "delete" else None, old
            event.wanted = version if event.verb != "updateif" else None
        elif roll < 0.9:
            event.latest = True

    def _may_be_plain(self, event: Event) -> bool:
        """Return True for an operation that needs no options: an ordinary read, or a write without `concern=all`."""
        if event.verb == "read":
            return not event.latest and event.wanted is None
        return event.verb == "write" and not event.everywhere

    def _request(self, session: Session, event: Event, deadline: float) -> Read | Update:
        common: dict[str, Any] = {"after": session.after if not session.plain else {}, "deadline": deadline}
        if event.verb == "read":
            return Read(event.key, event.wanted, latest=event.latest, **common)
        if session.with_id:
            common |= {
                "id": f"{session.name}-{session.lives}:{session.count}",
                "retry": session.tries > 1,
                "lowest": session.count,
            }
        if event.verb == "delete":
            return Delete(event.key, event.wanted, **common)
        assert event.value is not None
        if event.verb == "create":
            return Create(event.key, event.value, **common)
        if event.verb == "replace":
            assert event.wanted is not None
            return Replace(event.key, event.wanted, event.value, **common)
        if event.old is None:
            return Write(event.key, event.value, concern="all" if event.everywhere else 1, **common)
        return UpdateIf(event.key, event.old, event.value, **common)

    def _try(self, session: Session) -> None:
        event, cluster = session.event, self.cluster
        assert event is not None
        session.tries += 1
        session.asks += 1
        event.node = session.node
        token = session.token = (session.number, session.asks)
        deadline = (DEADLINE if not self.calm else 3 * DEADLINE) + 2 * self.plan.gossip_delay
        request = self._request(session, event, deadline)
        cluster.say(f"{session.name} asks {name_of(session.node)}: {event}{' again' if session.tries > 1 else ''}")
        delay = 0.0005 + self.rng.random() * 0.002
        if not self.calm and not self.stopping and self.rng.random() < self.plan.stray:
            delay += self.rng.uniform(0, 2 * deadline)
        url, plain = session.node, self.plan.plain > 0
        cluster.at(delay, lambda: self._arrive(session, url, request, token, plain))
        cluster.at(deadline + 0.3, lambda: self._on_no_reply(session, token))

    def _arrive(self, session: Session, url: str, request: Read | Update, token: Any, plain: bool) -> None:
        node = self.cluster.nodes[url]
        if node.replica is None:
            if session.token == token:
                self._retry_or_give_up(session)
            return
        if not node.paused:
            self._expected[token] = node.epoch, node.pauses
            if node.replica is not None and not node.replica.ended:
                self._taken_in_view.add(token)
        self.cluster.ask(url, request, token, plain)
        if token in self._expected:
            self.cluster.at(request.deadline + SLACK, lambda: self._due(node, token))

    def _due(self, node: Node, token: Any) -> None:
        """At a request's deadline, report a node that has not answered although it never crashed or paused."""
        if self._expected.pop(token, None) == (node.epoch, node.pauses) and node.replica and not node.paused:
            self._report(f"{node.name} did not answer c{token[0]} in time")

    def _on_no_reply(self, session: Session, token: Any) -> None:
        """Handle a request that got no reply: mark its outcome as uncertain, then retry or give up."""
        if session.token == token and session.event is not None:
            session.uncertain = True
            self._retry_or_give_up(session)

    def _crashed(self, node: Node) -> None:
        """Break the connections to a node that crashed; some clients do not notice."""
        for session in self.sessions:
            if session.node == node.url and session.event is not None and self.rng.random() < 0.8:
                token = session.token
                self.cluster.at(0.002, lambda s=session, t=token: self._on_no_reply(s, t))  # type: ignore[misc]

    def _retry_or_give_up(self, session: Session) -> None:
        event = session.event
        assert event is not None
        session.node = self.rng.choice(list(self.cluster.nodes))
        session.token = None
        if event.verb == "read" and not self.stopping and session.tries >= 2:
            event.outcome = FAILED
        elif event.changes and not session.uncertain and self.rng.random() < 0.3:
            event.outcome = FAILED  # an update that was refused each time has no effect
        elif event.changes and (
            not session.with_id or (not self.stopping and self.cluster.now - event.invoked > MAX_RETRY_SECONDS)
        ):
            event.outcome = UNKNOWN if session.uncertain else FAILED
            session.lives += 1
        else:
            token = session.token = ("again", session.number, session.asks)
            self.cluster.at(0.05, lambda: self._try(session) if session.token == token else None)
            return
        self.cluster.at(0.01, lambda: self._next(session))

    # --- answers --------------------------------------------------------------------------------

    def on_reply(self, token: Any, reply: Reply, node: Node) -> None:
        expected = self._expected.pop(token, None)
        if token[0] == "lie":
            if not isinstance(reply, Error):
                self._report(f"an absurd timestamp was believed: {reply}")
            return
        if token[0] == "prepare":
            _, number, name, reads = token
            self._on_prepared(number, name, reads, reply)
            return
        session = self.sessions[token[0]]
        event = session.event
        if session.token != token or event is None:
            return
        if isinstance(reply, Ok) and event.changes and event.value is not None:
            self.witness.acknowledged(event, event.value, Version.parse(reply.words[0]), node)
        if isinstance(reply, Ok | No) and node.replica is not None:
            came_before_pause = expected is not None and expected[1] != node.pauses
            passed_on = event.ordered or (event.changes and session.tries > 1)  # the home's reply stays true
            if node.replica.ended:  # the reply has waited for the disk; what it shows is part of the view without it
                left = node.replica.membership.leaving.left
                passed_on = (
                    passed_on or event.changes or (left is not None and left.kept and token in self._taken_in_view)
                )
            if not passed_on and not came_before_pause and not self.plan.forks:
                self.witness.check_in_force(event, node)
            if event.ordered and len(reply.words) == 2 and not self.plan.forks:
                value, version = reply.words if event.verb == "read" else reversed(reply.words)
                self.witness.check_held(event, value, Version.parse(version), node)
        view = node.replica.context.view_name if node.replica is not None else ""
        delay = 0.0005 + self.rng.random() * 0.002
        if not self.calm and not self.stopping and self.rng.random() < self.plan.stray:
            self.cluster.say(f"{session.name} loses its connection: {reply} does not arrive")
            self.cluster.at(delay, lambda: self._on_no_reply(session, token))
            return
        self.cluster.at(delay, lambda: self._take(session, token, reply, view))

    def _take(self, session: Session, token: Any, reply: Reply, view: str) -> None:
        event = session.event
        if session.token != token or event is None:
            return
        self.cluster.say(f"{session.name} hears {reply}")
        if isinstance(reply, Error) and reply.code not in (errors.LOST_UPDATE, errors.NO_SUCH_RECORD):
            if reply.code != errors.NO_SUCH_VERSION or event.wanted is None:
                self._refused(session, event, reply)
                return
            event.outcome = FAILED
        else:
            self._record_outcome(session, event, reply)
        event.returned, event.view = self.cluster.now, view
        session.token = None
        if event.outcome == LOST and event.changes and session.uncertain:
            event.outcome, event.returned = UNKNOWN, FOREVER
            session.lives += 1
            told = Event(session.name, "read", event.key, event.invoked, returned=self.cluster.now, outcome=LOST)
            self.history.append(told)
        session.event = None
        if not self.stopping:
            pause = self.rng.expovariate(1 / 0.02) if not self.calm else 0.0
            self.cluster.at(pause, lambda: self._next(session))

    def _record_outcome(self, session: Session, event: Event, reply: Reply) -> None:
        """Record a reply's outcome in the event, and update the session's known values and timestamp."""
        if isinstance(reply, Error):
            event.outcome = LOST if reply.code == errors.LOST_UPDATE else NO
            lost = reply.object.get("lost", {})
            self.witness.check_loss(event, lost)
            session.after = {s: n for s, n in session.after.items() if s not in lost}
            if "deleted" in reply.object and event.wanted is None:
                event.version = Version.parse(reply.object["deleted"])
                session.after = merged(session.after, reply.object["after"]) if not session.plain else session.after
            if event.outcome == NO:
                session.values.pop(event.key, None)
            return
        if isinstance(reply, Ok):
            event.outcome = OK
            if event.verb == "read":
                event.value = reply.words[0]
            event.version = Version.parse(reply.words[-1])
            if event.changes and session.with_id:
                self.writers.setdefault(f"{session.name}-{session.lives}", []).append(event)
        else:
            event.outcome = NO
            if reply.words:
                event.version, event.seen = Version.parse(reply.words[0]), reply.words[1]
        shown = event.shown
        if shown is not None and (event.wanted is None or event.changes):
            session.values[event.key], session.versions[event.key] = shown.value, shown.version
        elif event.changes:
            session.values.pop(event.key, None)  # it is deleted
        if not session.plain:
            session.after = merged(session.after, reply.object.get("after", {}))

    def _refused(self, session: Session, event: Event, reply: Error) -> None:
        expired = reply.code == errors.SESSION_EXPIRED and self.plan.session_ttl < 100
        if expired or (reply.code == errors.STORAGE_FULL and (self.plan.max_memory or self.plan.full < NEVER)):
            event.outcome = UNKNOWN if expired or session.uncertain else FAILED  # of an earlier try nothing is known
            session.lives += 1
            session.token = None
            self.cluster.at(0.01, lambda: self._next(session))
            return
        if reply.code not in (errors.UNAVAILABLE, errors.UNKNOWN_OUTCOME, errors.FENCED):
            self._report(f"{event} was answered {reply}")
        if self.calm and self.plan.max_waiting > 100:
            self._report(f"refused when nothing went wrong: {event} was answered {reply}")
        session.uncertain = session.uncertain or reply.code != errors.UNAVAILABLE
        self._retry_or_give_up(session)

    # --- lies -----------------------------------------------------------------------------------

    def _send_impossible_timestamp(self) -> None:
        """Periodically send a write with an impossibly high timestamp, which the storage must reject."""
        if self.calm or self.stopping:
            return
        node = self.rng.choice(list(self.cluster.nodes.values()))
        if node.incarnation:
            line = f'write {self.keys[-1]} lie {{"deadline":0.5,"after":{{"{node.incarnation}":%d}}}}'
            try:
                grammar.decode((line % 2**63).encode(), vocabulary(Write))
                self._report("a counter of 2^63 was taken")
            except BadRequest:
                pass
            request = grammar.decode((line % MAX_NUMBER).encode(), vocabulary(Write))[1]
            self.cluster.say(f"a liar asks {node.name}: {request}")
            self.cluster.ask(self.rng.choice(list(self.cluster.nodes)), request, ("lie", 0))
        self.cluster.at(self.rng.expovariate(1.0), self._send_impossible_timestamp)
