"""A cluster of replicas in one process, in virtual time, over a network that a seed makes misbehave.

All randomness comes from a `random.Random` that the caller seeds, and no set of strings is ever iterated. So a seed
gives one trace, whatever PYTHONHASHSEED is. Connections are modelled like TCP: within one direction of a connection
messages arrive in order, delayed (and late, after a partition) but not lost. When a connection is reset, the messages
under way on it are lost, or are read late: across connections anything may overtake anything. The clocks of the nodes
run at one speed, but from different beginnings.

The module is long because processes and messages act on each other in the middle of everything: a crash breaks
connections, a failpoint kills a node while it sends, a paused node keeps what arrives.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, cast

import msgspec
from attrs import evolve, frozen
from msgspec.structs import replace

from dida.base.addresses import Address, StorageAddress
from dida.base.placement import Groups
from dida.protocols.replication.keys import stored_key
from dida.protocols.replication.messages import PEER
from dida.protocols.replication.peers import PeerMessage
from dida.protocols.replication.views import Load, Member, View
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Fence, Ok, Read, Reply, Request, Write, verb_of, vocabulary
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import MAX_BUFFERING_SECONDS, SYNCED_AT_ONCE
from dida.storage.replication.base.outputs import (
    Answer,
    Discarded,
    FlushRequested,
    GivenUp,
    Left,
    LogMessage,
    Output,
    Persist,
    Send,
)
from dida.storage.replication.base.ticks import TICK
from dida.storage.replication.records.executed import answered
from dida.storage.replication.replica import Replica
from dida.storage.replication.state.recovery import Recovered, replay
from dida.storage.replication.state.replica_state import write_answer
from tools.sweeps.simulator.events import Events
from tools.sweeps.simulator.last_copies import LastCopies
from tools.sweeps.simulator.links import BrokenLinks
from tools.sweeps.simulator.node import FIRST_PORT, Node, incarnation_name, name_of
from tools.sweeps.simulator.transfers import Transfers

MEAN_FLUSH_DELAY = 0.001
"""The mean virtual seconds for which a node processes incoming messages before it flushes its outgoing ones."""
REFUSAL_TIME = 0.2
"""The seconds until a message fails on a link that refuses connections.

The failure is not immediate, because the message waits for the next attempt to connect.
"""
VERB = {kind: verb_of(kind) for kind in PEER}
_VOCABULARY = vocabulary(*PEER)


@frozen(kw_only=True)
class Network:
    """The settings of the simulated network and disks. Times are in seconds, and shares range from 0 to 1."""

    least_delay: float = 0.0005
    mean_delay: float = 0.002
    reset: float = 0.0
    """The share of requests between nodes that cause a connection reset instead of being delivered."""
    late: float = 0.0
    """The share of messages that get an extra delay of up to 0.3 s.

    Later messages on the same connection wait too. The delay is too short to trigger failure detection.
    """
    stale: float = 0.0
    """The share of the requests in flight on a reset connection that are still delivered, late."""
    sync: float = 0.002
    """The mean seconds that a disk takes to sync."""
    lazy: bool = False
    """True if nodes wait for a disk sync only for the entries that require one, as with `--sync MS`."""
    wire: bool = False
    """True if messages between nodes are encoded and decoded in transit. Replies always are."""


@frozen(eq=False)
class _Ask:
    """A message whose reply is awaited."""

    node: Node
    epoch: int
    send: Send


def _replay_whole_log(node: Node, config: Config, me: Member, now: float) -> Recovered:
    return replay(node.disk, config, me, now)


class Cluster(Events):
    """One simulated group of storage nodes, with the network between them and the event queue."""

    def __init__(
        self, rng: Random, replicas: int, config: Config, network: Network, group: int = 0, groups: int = 1
    ) -> None:
        """Create the `replicas` nodes of the group number `group`, out of `groups` in all."""
        super().__init__()
        self.rng = rng
        self.config = config
        self.network = network
        numbers = range(1, replicas * groups + 1)
        self.named = tuple(StorageAddress(n, f"s{n}", Address("node", FIRST_PORT + n)) for n in numbers)
        self.group = group
        self.groups = Groups(numbers, replicas)
        mine = self.named[replicas * group : replicas * (group + 1)]
        self.nodes = {str(a.address): Node(a.replica, str(a.address), 1000 * rng.random()) for a in mine}
        self.last_copies = LastCopies(config, tuple(self.nodes.values()))
        self.failpoint: Callable[[str, Node], str | None] | None = None
        """A hook that returns the action to take at a failpoint, if any. It kills or pauses the node itself."""
        self.on_request: Callable[[Any, Request], None] = lambda token, request: None
        """Called when a node reads a client's request."""
        self.on_reply: Callable[[Any, Reply, Node], None] = lambda token, reply, node: None
        self.on_output: Callable[[Node, Output], None] | None = None
        """Called for each output of a node, just before it takes effect."""
        self.transfers: Transfers | None = None
        """Checks each snapshot against its sender's state. It must be set before the nodes start."""
        self.recover: Callable[[Node, Config, Member, float], Recovered] = _replay_whole_log
        """Returns what a starting node reads from its disk."""
        self.on_start: Callable[[Node], None] = lambda node: None
        self.on_crash: Callable[[Node], None] = lambda node: None
        self.on_left: Callable[[Node, bool], None] = lambda node, kept: None
        """Called when a node has shut down gracefully, with True if it reports that others have its state."""
        self.on_removed: Callable[[Node], None] = lambda node: None
        """Called when a node has found out that it was removed while it was alive."""
        self.check: Callable[[Node], None] = lambda node: None
        """A hook that checks a test's invariants after each tick of a node.

        It is also called after a request from a peer, if the node then holds updates back.
        """
        self.on_fenced: Callable[[Fence, Node], None] = lambda fence, node: None
        """Called when a node confirms a fence."""
        self._fences: dict[Any, Fence] = {}
        self.on_beat: Callable[[Node, str], None] = lambda node, view: None
        """Called when a node confirms a heartbeat of the view of that name."""
        self.disks = False
        """True if the nodes have disks."""
        self.cut: dict[tuple[str, str], bool] = {}
        """The (source, target) pairs of URLs between which a partition now blocks messages."""
        self.links = BrokenLinks()
        """The broken links. Unlike partitions (`cut`), they can last long and fail in several ways."""
        self.cut_at = float("-inf")
        """The last time at which a partition or a broken link was seen."""
        self.views: dict[str, str] = {}
        """Maps the name of each installed view to the name of its predecessor."""
        self.served: View | None = None
        """The latest view in which `goes_on` has seen a node able to answer clients. It stays None
        without that check.
        """
        self.ended: dict[str, float] = {}
        """The time at which each finished incarnation ended, by its name."""
        self.has_crashed = False
        self.has_forced_start = False
        self.discarded = 0
        """The number of discarded updates reported by processes that have since exited."""
        self.messages = 0
        self.fast = 0
        """The number of client requests that the fast path has served."""
        self._arrives: dict[tuple[str, str, str], float] = {}
        self._epoch: dict[tuple[str, str], int] = {}
        self._asks: dict[int, _Ask] = {}
        self._asked = 0
        self._replies: dict[Any, tuple[str, int]] = {}

    # --- processes -------------------------------------------------------------------------

    def start(self, node: Node) -> None:
        """Start a new process, and so a new incarnation, on the node."""
        node.epoch += 1
        node.paused = False
        node.backlog = deque()
        node.since = self.now
        member = Member(incarnation_name(node), node.number, node.name, node.url)
        node.begin(member.incarnation)
        recovered, config = None, evolve(self.config, day=-node.skew)
        if self.disks and not node.is_diskless:
            member = replace(member, folder=node.folder, lazy=self.network.lazy)
            recovered = self.recover(node, config, member, self.time(node))
            node.promised = node.bound
        named = self.named if node.named is None else node.named
        node.replica = Replica(config, member, named, self.time(node), recovered=recovered)
        if self.transfers is not None:
            self.transfers.observe(node.replica)
        self.on_start(node)
        self.say(f"{node.name} STARTS as {member.incarnation}")
        self._tick(node, node.timer)

    def crash(self, node: Node) -> None:
        """Kill the process (SIGKILL): the state is gone, the connections break, the port refuses connections."""
        if node.replica is None:
            return
        self.say(f"{node.name} CRASHES")
        self.has_crashed = True
        self._end(node)
        self.on_crash(node)

    def stop(self, node: Node, drain: float) -> None:
        """Ask the process to shut down (SIGTERM), within `drain` seconds."""
        self.say(f"{node.name} is asked to STOP")
        self._at_node(node, node.epoch, lambda replica: replica.on_stop(drain, self.time(node)))

    def _left(self, node: Node, left: Left) -> None:
        """Terminate the process of a node that has completed its graceful shutdown."""
        self.say(f"{node.name} LEAVES: {left.text}")
        self.on_left(node, left.kept)
        self._end(node)

    def _end(self, node: Node) -> None:
        if node.replica is None:
            return
        self.last_copies.on_ending(node)
        self.discarded += node.replica.membership.losses.discarded
        self.ended[node.incarnation] = self.now
        node.replica = None
        node.paused = False
        node.backlog.clear()
        for other in self.nodes.values():
            if other is not node:
                self._break(other, node)
                self._break(node, other)

    def pause(self, node: Node) -> None:
        """Pause the process (SIGSTOP)."""
        if node.replica is not None and not node.paused:
            self.say(f"{node.name} is PAUSED")
            node.paused = True
            node.pauses += 1

    def resume(self, node: Node) -> None:
        """Resume a paused process (SIGCONT), which handles its backlog of inputs. Its timer may fire first."""
        if not node.paused:
            return
        self.say(f"{node.name} GOES ON")
        node.paused = False
        if node.replica is not None and self.rng.random() < 0.5:
            self._act(node, node.replica.tick(self.time(node)))
        while node.backlog and not node.paused:
            node.backlog.popleft()()

    def fill(self, node: Node, full: bool) -> None:
        """Fill the disk of a node, or make room on it."""
        if node.replica is not None and node.replica.context.is_full != full:
            self.say(f"{node.name} has {'a full disk' if full else 'room on its disk again'}")
            node.replica.on_full(full)

    def damage(self, kind: str, one: Node, other: Node) -> None:
        """Break the link between two nodes, until `links.heal`."""
        self.say(f"the link from {one.name} to {other.name} BREAKS: {kind}")
        for source, target in self.links.damage(kind, one.url, other.url):
            self._break(self.nodes[source], self.nodes[target])

    def newest_view(self) -> View | None:
        """Return the highest-ranking view among the running nodes, or None if none has a view."""
        views = [n.replica.context.view for n in self.nodes.values() if n.replica is not None]
        return max((view for view in views if view is not None), key=lambda view: view.rank, default=None)

    def holds(self, key: str) -> bool:
        """Return True if this group holds the key."""
        return self.groups.of_key(key) == self.group

    def time(self, node: Node) -> float:
        return self.now + node.skew

    def _at_node(self, node: Node, epoch: int, event: Callable[[Replica], list[Output]]) -> None:
        """Deliver an input to a node's process, unless the process numbered `epoch` has exited.

        A paused process gets the input when it resumes.
        """
        if node.epoch != epoch or node.replica is None:
            return
        if node.paused:
            node.backlog.append(lambda: self._at_node(node, epoch, event))
            return
        self._act(node, event(node.replica))

    def _set_timer(self, node: Node, delay: float) -> None:
        """Schedule a node's next tick, in place of the one that was scheduled."""
        node.timer += 1
        self.at(delay, partial(self._tick, node, node.timer))

    def _tick(self, node: Node, timer: int) -> None:
        if node.timer != timer or node.replica is None:
            return
        if node.paused:
            self._set_timer(node, TICK)
            return
        now = self.time(node)
        if node.replica.context.disk is not None:
            node.replica.context.speeds.on_sync(node.slowness)
        self._act(node, node.replica.tick(now))
        if node.replica is not None:
            self.check(node)
            self._set_timer(node, node.ticks.after_tick(node.replica.next_due(now), now))

    # --- messages -------------------------------------------------------------------------------

    def ask(self, url: str, request: Request, token: Any, plain: bool = False) -> None:
        """Deliver a client's request to a node. The reply, if any, goes to `on_reply`.

        With `plain`, a read or a write takes the fast path if possible.
        """
        if isinstance(request, Fence):
            self._fences[token] = request
        node = self.nodes[url]

        def take(replica: Replica) -> list[Output]:
            self.on_request(token, request)
            done = self._take_fast(replica, request, token, self.time(node)) if plain else None
            return done if done is not None else replica.on_request(token, request, self.time(node))

        self._at_node(node, node.epoch, take)

    def _take_fast(self, replica: Replica, request: Request, token: Any, now: float) -> list[Output] | None:
        """Serve a plain read or write by a real node's fast path. Return the outputs, or None if it does not apply."""
        outputs: list[Output] = []
        if isinstance(request, Read):
            found = replica.requests.plain_read(request, now)
            if found is None:
                return None
            entry, after = found
            assert entry.value is not None
            reply = answered((entry.value, str(entry.version)), after)
        elif not isinstance(request, Write):
            return None
        else:
            done = replica.plain_write(request, now, token)
            if done is None:
                return None
            record, outputs = done
            if replica.context.disk is not None:
                self.fast += 1
                return outputs
            reply = write_answer(record)
        self.fast += 1
        return [*outputs, Answer(token, reply)]

    def _act(self, node: Node, outputs: list[Output]) -> None:
        replica = node.replica
        if replica is None:
            return
        if (delay := node.ticks.after_input(self.time(node))) is not None:
            self._set_timer(node, delay)
        if (view := replica.context.view) is not None:
            self.views[view.name] = view.previous
            self.has_forced_start |= view.era > 0
        if replica.context.incarnation != node.incarnation:  # it has found out that it was removed
            self.ended[node.incarnation] = self.now
            if node.settled:  # else the leader of its only view may have died before the others heard of that
                self.on_removed(node)
            node.begin(replica.context.incarnation)
        node.settled |= replica.context.complete
        if not outputs:
            return
        for place, output in enumerate(outputs):
            if node.replica is not replica:
                return  # a failpoint killed it in the middle
            if node.paused:
                rest = outputs[place:]
                node.backlog.appendleft(partial(self._act, node, rest))
                return
            if self.on_output is not None:
                self.on_output(node, output)
            match output:
                case Send():
                    self._send(node, output)
                case Answer():
                    self._answer(node, output)
                case FlushRequested():
                    self._flush(node, node.epoch)
                case Persist():
                    self._persist(node, output)
                case Discarded() | GivenUp():
                    self.last_copies.on_saved(output)
                case Left():
                    self._left(node, output)
                case LogMessage():
                    self.say(f"{node.name} NOTE {output.text}")

    def _persist(self, node: Node, persist: Persist) -> None:
        """Append entries to the node's disk, and schedule a sync that also covers all earlier entries."""
        node.write(persist.entries)
        count, epoch = len(node.disk), node.epoch
        if any(isinstance(entry, SYNCED_AT_ONCE) for entry in persist.entries):
            node.must = count
        if self.network.lazy and node.synced >= node.must:
            self.at(
                0.0, lambda: self._at_node(node, epoch, lambda r: r.on_synced(persist.mark, self.time(node), False))
            )
        sync_at = max(node.sync_at, self.now + node.slowness + self.rng.expovariate(1 / self.network.sync))
        if persist.soon:
            node.sync_at = sync_at
        else:
            sync_at += MAX_BUFFERING_SECONDS

        def synced() -> None:
            if node.epoch == epoch and node.replica is not None:
                node.synced = max(node.synced, count)
                self._at_node(node, epoch, lambda replica: replica.on_synced(persist.mark, self.time(node)))

        self.at(sync_at - self.now, synced)

    def _flush(self, node: Node, epoch: int) -> None:
        """Schedule the sending of the node's batched messages, after a short delay in which more input can arrive."""
        delay = self.rng.expovariate(1 / MEAN_FLUSH_DELAY)
        self.at(delay, lambda: self._at_node(node, epoch, lambda replica: replica.flush(self.time(node))))

    def _trigger_failpoint(self, verb: str, step: str, node: Node, then: Callable[[str | None], None]) -> None:
        """Trigger a failpoint, and call `then` with the action to take, if any.

        If the failpoint pauses the node, `then` is called when the node resumes. If it kills the node, `then` is never
        called.
        """
        action = self.failpoint(f"{verb}.{step}", node) if self.failpoint is not None else None
        if action is None:
            then(None)
        elif node.replica is None or action == "kill":
            pass
        elif node.paused:
            node.backlog.appendleft(lambda: then(None))
        else:
            self.say(f"{node.name} FAILPOINT {verb}.{step}: {action}")
            then(action)

    def _delay(self) -> float:
        delay = self.network.least_delay + self.rng.expovariate(1 / self.network.mean_delay)
        return delay + 0.3 * self.rng.random() if self.rng.random() < self.network.late else delay

    def _carry(self, kind: str, source: str, target: str, event: Callable[[], None]) -> None:
        """Schedule a message's delivery, no earlier than the previous one in the same direction of the connection.

        A partition or a broken link delays the message. When a partition ends, later messages may overtake it. If the
        connection is reset meanwhile, the message is lost, though a request may still arrive late.
        """
        place = (kind, source, target)
        arrival = max(self.now + self._delay() + self.nodes[source].lag, self._arrives.get(place, 0.0))
        self._arrives[place] = arrival
        pair = (source, target) if kind == "ask" else (target, source)
        epoch = self._epoch.get(pair, 0)

        def arrive() -> None:
            if self._epoch.get(pair, 0) != epoch:
                if kind == "ask" and self.rng.random() < self.network.stale:
                    self.at(self.rng.expovariate(1 / 0.3), event)
            elif self.links.is_any_broken and self.links.holds(pair, (source, target)):
                self.links.held.append(arrive)
            elif self.cut and self.cut.get((source, target)):
                self.at(0.1, arrive)  # TCP tries again
            else:
                event()

        self.at(arrival - self.now, arrive)

    def _break(self, source: Node, target: Node) -> None:
        """Reset the connection from `source` to `target`, which fails the requests pending on it."""
        pair = (source.url, target.url)
        self._epoch[pair] = self._epoch.get(pair, 0) + 1
        self._arrives.pop(("ask", *pair), None)
        self._arrives.pop(("answer", pair[1], pair[0]), None)
        epoch = source.epoch
        for number in [n for n, ask in self._asks.items() if ask.node is source and ask.send.url == target.url]:
            self.at(0.0, lambda n=number: self._give_up(n))  # type: ignore[misc]
        way_back = (target.url, source.url)
        if source.replica is not None and not self.cut.get(way_back) and not self.links.holds(pair, way_back):
            self.at(0.0005, lambda: self._at_node(source, epoch, lambda r: r.on_broken(target.url, self.time(source))))
            self.at(0.012, lambda: self._connect(source, epoch, target))

    def _connect(self, source: Node, epoch: int, target: Node) -> None:
        """Simulate a reconnect, and tell `source` if the target's port refuses it."""
        pair = (source.url, target.url)
        is_closed = target.replica is None or pair in self.links.refusing
        if is_closed and not self.cut.get(pair) and not self.links.holds(pair, pair):
            at = self.time(source)
            self._at_node(source, epoch, lambda r: r.on_refused(target.url, at, self.time(source)))

    def _give_up(self, number: int) -> None:
        """Fail a pending request whose connection was reset or whose timeout has expired."""
        ask = self._asks.get(number)
        if ask is not None:
            self._at_node(ask.node, ask.epoch, lambda replica: self._take_answer(replica, number, None))
            if ask.node.epoch != ask.epoch or ask.node.replica is None:
                self._asks.pop(number, None)

    def _take_answer(self, replica: Replica, number: int, reply: Reply | None) -> list[Output]:
        ask = self._asks.pop(number, None)
        if ask is None:
            return []
        send, now = ask.send, self.time(ask.node)
        if send.token is not None:
            return replica.on_forwarded(send.token, reply, now)
        return replica.on_answer(send.url, send.peer, send.message, reply, now)

    def _send(self, node: Node, send: Send) -> None:
        self._trigger_failpoint(VERB[type(send.message)], "send", node, lambda action: self._put(node, send, action))  # type: ignore[index]

    def _put(self, node: Node, send: Send, action: str | None) -> None:
        message = cast(PeerMessage, send.message)
        verb = VERB[type(message)]  # type: ignore[index]
        self.messages += 1
        self._asked += 1
        number, epoch = self._asked, node.epoch
        self._asks[number] = _Ask(node, epoch, send)
        target = self.nodes.get(send.url)
        line = b""
        if self.network.wire or (self.trace is not None and verb != "heartbeat"):
            line = grammar.encode(message)
            if verb != "heartbeat":
                self.say(f"{node.name} -> {name_of(send.url)}  {line.decode()}")
        if target is None or target.replica is None:
            self.at(min(self._delay(), send.timeout), lambda: self._give_up(number))
            if target is not None:
                self.at(self._delay(), lambda: self._connect(node, epoch, target))
            return
        if (node.url, target.url) in self.links.refusing:
            self.at(min(REFUSAL_TIME, send.timeout), lambda: self._give_up(number))
            self.at(REFUSAL_TIME, lambda: self._connect(node, epoch, target))
            return
        if action == "drop" or self.rng.random() < self.network.reset:
            self.say(f"{node.name} x  {target.name} connection reset")
            self._break(node, target)
            return
        if self.network.wire:
            message = cast(PeerMessage, grammar.decode(line, _VOCABULARY)[1])
        self.at(send.timeout, lambda: self._give_up(number))
        for _ in range(2 if action == "duplicate" else 1):
            self._carry(
                "ask", node.url, target.url, lambda: self._receive(target, lived, verb, message, node.url, number)
            )
        lived = target.epoch

    def _receive(self, target: Node, epoch: int, verb: str, message: PeerMessage, source: str, number: int) -> None:
        token = ("peer", target.url, number)

        def accept(replica: Replica) -> list[Output]:
            self._replies[token] = (source, number)
            outputs = replica.on_peer(token, message, self.time(target))
            if self.transfers is not None and isinstance(message, Load):
                self.transfers.on_part(replica, message)
            if replica.state.held.records:  # rarely, and not for long: the next tick would see little of it
                self.check(target)
            return outputs

        def take(action: str | None) -> None:
            if action != "drop":
                for _ in range(2 if action == "duplicate" else 1):
                    self._at_node(target, epoch, accept)

        def arrived(replica: Replica) -> list[Output]:
            self._trigger_failpoint(verb, "receive", target, take)
            return []

        self._at_node(target, epoch, arrived)

    def _answer(self, node: Node, answer: Answer) -> None:
        place = self._replies.pop(answer.token, None)
        if place is None:
            if (fence := self._fences.pop(answer.token, None)) and isinstance(answer.reply, Ok):
                self.on_fenced(fence, node)
            if answer.token[0] != "peer":
                self.on_reply(answer.token, answer.reply, node)
            return
        source, number = place
        ask = self._asks.get(number)
        if ask is not None:
            verb = VERB[type(ask.send.message)]  # type: ignore[index]
            if verb == "heartbeat" and isinstance(answer.reply, Ok):
                self.on_beat(node, cast(PeerMessage, ask.send.message).view)
            self._trigger_failpoint(
                verb, "reply", node, lambda action: self._reply(node, source, number, verb, answer.reply, action)
            )
        else:
            self._reply_late(node, self.nodes[source])

    def _reply_late(self, node: Node, source: Node) -> None:
        """Let a node notice a reply that it no longer waits for."""
        is_open = not self.cut.get((node.url, source.url)) and self.links.are_connected((node.url, source.url))
        if is_open and source.replica is not None and not source.paused:
            source.replica.on_late_reply(node.url, self.time(source))

    def _reply(self, node: Node, source: str, number: int, verb: str, reply: Reply, action: str | None) -> None:
        if action == "drop":
            self._break(self.nodes[source], node)
            return
        line = grammar.encode_reply(reply)
        if self.trace is not None and verb != "heartbeat":
            self.say(f"{node.name} => {name_of(source)}  {verb}: {line.decode()}")
        heard = grammar.decode_reply(line)[1]

        def take(action: str | None) -> None:
            ask = self._asks.get(number)
            if ask is not None and action != "drop":
                self._at_node(ask.node, ask.epoch, lambda replica: self._take_answer(replica, number, heard))

        def arrived(replica: Replica) -> list[Output]:
            ask = self._asks.get(number)
            if ask is not None:
                self._trigger_failpoint(verb, "answered", ask.node, take)
            return []

        def arrive() -> None:
            ask = self._asks.get(number)
            if ask is not None:
                self._at_node(ask.node, ask.epoch, arrived)
            else:
                self._reply_late(node, self.nodes[source])

        self._carry("answer", node.url, source, arrive)


class Beside(Cluster):
    """The cluster of an additional group, which shares the first cluster's clock and event queue."""

    def __init__(self, first: Cluster, rng: Random, replicas: int, group: int, groups: int) -> None:
        super().__init__(rng, replicas, first.config, first.network, group, groups)
        self._first = first

    @property
    def now(self) -> float:
        return self._first.now

    @now.setter
    def now(self, now: float) -> None:
        pass

    def at(self, delay: float, event: Callable[[], None]) -> None:
        self._first.at(delay, event)

    def say(self, text: str) -> None:
        self._first.say(text)


def digest(replica: Replica) -> bytes:
    """Serialize a replica's records and ledger rows. The result is the same on all replicas once they are idle."""
    records, rows = (replica.state.store.page("", 10**9, ledger=ledger)[0] for ledger in (False, True))
    return msgspec.json.encode(records | {stored_key(key, ledger=True): row for key, row in rows.items()})
