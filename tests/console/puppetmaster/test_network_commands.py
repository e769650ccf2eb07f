"""`cut`, `heal`, `on`, `expect-error` and `expect-view`, on real nodes in memory and in virtual time."""

import pytest
from twisted.internet.defer import CancelledError, Deferred

from dida.base.addresses import Address
from dida.console.completion import USAGE, complete
from dida.console.puppetmaster.attaching import FoundNode, RunningSystem
from dida.console.puppetmaster.checking import check
from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.commands import COMMANDS, command_class
from dida.console.puppetmaster.monitoring.diagram import Diagram
from dida.console.puppetmaster.script import parse_command, parse_script
from dida.console.puppetmaster.script_runner import ScriptRunner
from dida.console.style import Page
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.wire.messages import Error, Ok
from tests.support.linked_nodes import FaultyEndpoint, LinkedNodes, address_of

ROLES = {"s": "storage", "sc": "scheduler", "w": "worker"}


class Scene:
    """A console that is attached to s1 to s3 under `majority`, sc1, sc2, w1 and w2."""

    def __init__(self, network):
        self.network, self.page, self.said = network, Page(), []
        self.say = self.said.append
        self.runner = ScriptRunner(lambda listener: Cluster(network, [], 20.0, listener), [], self)
        self.nodes = self.runner.cluster.nodes
        found = RunningSystem(network, [])
        for id in network.nodes:
            role = ROLES[id[:-1]]
            found.nodes[id] = FoundNode(id, role, address_of(id), int(id[-1]) if role == "storage" else 0, answers=True)
        self.runner.cluster.take_up(found)

    def wait_for(self, coroutine):
        return self.network.result(Deferred.fromCoroutine(coroutine))

    def play(self, *lines, failures=0):
        self.said.clear()
        self.runner.work.counts.failed.clear()
        for line in parse_script("\n".join(lines).encode()):
            self.wait_for(self.runner.play(line))
        self.wait_for(self.runner.finish())
        assert len(self.runner.work.counts.failed) == failures, self.said
        return "\n".join(self.said)

    def cuts(self):
        return {id: ids for id, node in self.network.nodes.items() if (ids := node.recorder.barrier.ids)}


@pytest.fixture
def scene(monkeypatch, tmp_path):
    return Scene(LinkedNodes(monkeypatch, tmp_path))


@pytest.fixture
def wire(monkeypatch):
    """The sources and targets of all new connections, and of all bytes on any connection."""
    used = set()
    intercept = FaultyEndpoint._intercept

    def watch(endpoint, protocol):
        write, receive = protocol.transport.write, protocol.dataReceived
        protocol.transport.write = lambda data: (used.add(endpoint.link), write(data))
        protocol.dataReceived = lambda data: (used.add(endpoint.link), receive(data))
        used.add(endpoint.link)
        return intercept(endpoint, protocol)

    monkeypatch.setattr(FaultyEndpoint, "_intercept", watch)
    return used


def test_nothing_crosses_a_cut_however_long_it_lasts(wire, scene):
    left, right = {"s1", "sc1", "w1"}, {"s2", "s3", "sc2", "w2"}
    scene.play("cut s1 from s2 s3", "cut s1 from sc2 w2", "cut sc1 w1 from s2 s3 sc2 w2")
    wire.clear()
    scene.play("expect-view s2 s3", "wait 35000", "on s2 write a 1", "expect-error unavailable on s1 read a")
    assert ("s2", "s3") in wire
    assert [link for link in wire if left.intersection(link) and right.intersection(link)] == []
    scene.play("heal", "expect-view s1 s2 s3", "on s1 expect a 1")


def test_the_status_is_degraded_until_the_session_ends(scene):
    scene.play("cut w2 from sc2 s3")
    health = scene.network.health()
    assert health.verdict == "degraded"
    assert all(f"a console has cut {id} from" in " ".join(health.reasons) for id in ("w2", "sc2", "s3"))
    scene.wait_for(scene.runner.close())
    assert scene.network.health().verdict == "healthy"


def paused(scene):
    scene.nodes["sc2"].paused = True
    return "sc2 is paused"


def silent(scene):
    scene.network.cut("client", "sc2")
    return "sc2 does not confirm it"


def attached_by_another_name(scene):
    alias = scene.nodes["sc2"].command.address = Address("alias", 1)
    scene.network.ports[alias] = scene.network.ports[address_of("sc2")]
    return "knows sc2 as host-sc2:1, and this console as alias:1"


def behind_a_proxy(scene):
    scene.network.ports[Address("proxy", 9)] = scene.network.ports[address_of("sc2")]
    ReconnectingClient(scene.network, "proxy", 9, recorder=scene.network.nodes["w1"].recorder).start()
    return "w1 knows sc2 as proxy:9"


def not_allowed(scene):
    scene.runner.context.cuts.are_allowed = False
    return "add --allow-cuts"


@pytest.mark.parametrize("obstacle", [paused, silent, attached_by_another_name, behind_a_proxy, not_allowed])
def test_a_cut_that_would_be_partial_changes_nothing(scene, obstacle):
    scene.play("cut w1 from w2")
    reason = obstacle(scene)
    assert reason in scene.play("cut w1 from s1 sc2", failures=1)
    assert scene.cuts() == {"w1": {"w2"}, "w2": {"w1"}}


def test_a_node_that_is_cut_may_die_but_is_not_started_again(scene):
    scene.play("cut w1 from w2")
    assert "heal first" in scene.play("restart w1", failures=1)
    scene.network.stop("w1")
    scene.nodes["w1"].become("ended")
    said = scene.play("wait 3000", "restart w1", "worker w1 localhost:4001", "worker w9 host-w1:1", failures=3)
    assert said.count("heal first") == 3
    assert scene.cuts() == {"w2": {"w1"}}


def test_a_node_that_forgets_its_cut_fails_the_line_and_heals_the_rest(scene):
    scene.play("cut w1 from w2")
    for connection in scene.network.ports[address_of("w1")].connections:
        connection.transport.abortConnection()
    assert "cut w1 from w2: all cuts are healed" in scene.play("wait 2000", failures=1)
    assert scene.cuts() == {}


def test_on_asks_one_node_as_a_new_client(monkeypatch, tmp_path):
    scene = Scene(LinkedNodes(monkeypatch, tmp_path, write_concern=1))
    said = scene.play(
        "slow s3 4000",
        'on s3 write a "{\\"b\\": 1}"',
        "expect-error no-such-record on s2 read a",
        'on s2 expect a {"b": 1}',
        "on s1 create c 1",
        "on s2 updateif c 0 2",
        "on s2 delete c 9.9",
        "on s2 delete c",
        "on s2 updateif c 1 2",
    )
    assert "on s3    written  a 1.3 ->" in said
    assert said.count("is 1: nothing was changed") == 2


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("on s1 read b", "error no-such-record"),
        ("on s1 expect a 2", "found    1"),
        ("on w1 read a", "w1 is a worker"),
        ("expect-error fenced on s1 read b", "found    error no-such-record"),
        ("expect-error fenced on s1 read a", "a 1.1 -> 1"),
        ("expect-error unavailable on s3 read a", "no connection"),
        ("expect-view s1 s2", "s2 serves in view"),
    ],
)
def test_an_unexpected_outcome_fails_its_line(scene, line, problem):
    scene.runner.cluster.deadline = 1.0
    scene.network.cut("client", "s3", "refuse")
    assert problem in scene.play("on s1 write a 1", line, failures=1)


def test_a_view_that_does_not_serve_is_not_the_expected_one(scene):
    scene.runner.cluster.deadline = 1.0
    script = "cut s1 from s2 s3", "cut s2 from s3", "wait 5000", "expect-view s1 s2 s3"
    assert "s1 does not serve in view" in scene.play(*script, failures=1)


def test_a_diagram_has_the_cut_but_no_delivery_across_it_and_no_probe(scene):
    diagram = scene.runner.monitors.diagram = Diagram("unused.svg")
    scene.wait_for(scene.runner.monitors.begin_drawing())
    scene.play("write a 1", "updateif a 0 2")
    scene.wait_for(scene.runner.context.storage.drop_lost())
    scene.play("cut s2 from s3", "on s2 write b 1", "expect-view s1 s2", "wait 10000", "heal", "unmonitor")

    kinds = [event.kind for event in diagram.events]
    during = diagram.events[kinds.index("cut") : kinds.index("healed")]
    assert {event.kind for event in during if {event.sender, event.receiver} == {"s2", "s3"}} == {"blocked"}
    assert 0 < sum(event.text == "join" for event in during) < 10
    asked = [event.text.split()[0] for event in diagram.events if event.sender == "client"]
    assert asked == ["write", "updateif", "write"]


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ("cut from from s1;heal;cut s1 FROM w1 from;expect a b on s1", None),
        ("crash s1;restart s1;expect-view s1 from;on s1 read a", None),
        ("cut s1 from w1;heal;restart s1", None),
        ("cut s1 from from w1", "first or last"),
        ("cut s1 w1", "expected cut ID… from ID…"),
        ("cut s1 from s1", "both sides"),
        ("cut s1 from s9", "unknown node s9"),
        ("cut s1 from g1", "g1 is a gateway"),
        ("cut s1 from w1;restart w1", "heal first"),
        ("cut s1 from w1;crash s1;storage s1 localhost:1", "heal first"),
        ("on s1 list", "cannot be sent to one node"),
        ("on s1 write a", "expected write KEY VALUE"),
        ("expect-error fenced read a b", "expected expect-error CODE on"),
        ("expect-error fenced on w1 read a", "w1 is a worker"),
        ("expect-view w1", "w1 is a worker"),
    ],
)
def test_check_knows_the_commands(lines, problem):
    nodes = "storage s1 localhost:1;storage from localhost:2;worker w1 localhost:3;http g1 localhost:4;"
    found = [text for _, text in check(parse_script((nodes + lines).replace(";", "\n").encode()), [], [])]
    assert [problem in text for text in found] == [True] if problem else found == []


def test_an_expected_value_may_still_end_in_on_and_an_id():
    assert parse_command("expect K V on s1").value == "V on s1"


def test_tab_completes_their_words(scene):
    def known(command, place, last):
        if place == USAGE:
            return [kind.usage for kind in COMMANDS]
        return command_class(command).completions(scene.runner.context, place, last)

    assert complete("on s", known).words == complete("expect-view s1 s", known).words == ("s1", "s2", "s3")
    assert complete("expect-error x on s1 w", known).words == ("write",)
    assert complete("cut s1 s2 f", known).words == ("from",)
    assert complete("help hea", known).words == ("heal",)


def test_a_cut_that_one_end_fails_after_the_checks_is_taken_back(scene, monkeypatch):
    cuts = scene.network.nodes["sc2"]._cuts
    serve = cuts.serve

    def serve_only_checks(request, connection):
        return Error("unavailable", ("busy",)) if request.node else serve(request, connection)

    monkeypatch.setattr(cuts, "serve", serve_only_checks)
    assert "nothing was cut" in scene.play("cut w1 from w2", "cut w1 from sc2", failures=1)
    assert scene.runner.monitors._separated == {("w1", "w2"), ("w2", "w1")}
    assert scene.cuts() == {"w1": {"w2"}, "w2": {"w1"}}


def test_the_same_members_in_different_views_do_not_serve_together(scene, monkeypatch):
    async def status(node, request):
        return Ok((), {"ready": True, "view": int(node.id[-1]), "alive": ["s1", "s2"]})

    monkeypatch.setattr(scene.runner.cluster.calls, "tell", status)
    scene.runner.cluster.deadline = 0.5
    assert "s2 serves in view 2: s1 s2" in scene.play("expect-view s1 s2", failures=1)


def test_on_stops_waiting_for_a_record_at_the_deadline(scene):
    scene.runner.cluster.deadline = 0.5
    outcome = Deferred.fromCoroutine(parse_command("on s1 expect a 1").outcome(scene.runner.context))
    assert scene.network.result(outcome.addTimeout(2, scene.network)).code == "no-such-record"


def test_a_read_of_the_script_is_drawn_after_a_probe(scene):
    diagram = scene.runner.monitors.diagram = Diagram("unused.svg")
    scene.wait_for(scene.runner.monitors.begin_drawing())
    scene.play("write a 1", "updateif a 0 2", "read a", "unmonitor")
    asked = [event.text.split()[0] for event in diagram.events if event.sender == "client"]
    assert asked == ["write", "updateif", "read"]


def test_the_status_table_names_the_cuts(scene):
    assert "w1 is cut from s1 w2" in scene.play("cut w1 from w2 s1", "status")


@pytest.mark.parametrize("end", ["interrupt", "close"])
def test_later_lines_wait_for_a_view_until_the_wait_is_dropped(scene, end):
    [line] = parse_script(b"expect-view s1")
    playing = Deferred.fromCoroutine(scene.runner.play(line))
    scene.network.run(0.5)
    assert not playing.called
    if end == "close":
        scene.wait_for(scene.runner.close())
    else:
        playing.cancel()
    with pytest.raises(CancelledError):
        scene.network.result(playing)
    assert scene.runner.queued_commands().called


def test_the_console_finds_the_other_side_when_its_own_has_ended(scene):
    scene.play("create a 1")
    client = scene.runner.context.storage.client()
    alone = client.replicas.living[:1]
    scene.network.stop("s1")
    scene.nodes["s1"].become("ended")
    client._changed(lambda: client.replicas.on_view("9@1:a", 9, alone, ["s2", "s3"]))
    assert "-> 1" in scene.play("read a")


def test_a_connection_that_the_kernel_of_a_dying_node_accepts_heals_nothing(scene):
    scene.play("cut w1 from w2")
    port = scene.network.ports[address_of("w1")]
    build = port.buildProtocol

    def accept_and_reset(address):
        protocol = build(address)
        protocol.dataReceived = lambda data: protocol.transport.abortConnection()
        return protocol

    port.buildProtocol = accept_and_reset
    for connection in port.connections:
        connection.transport.abortConnection()
    scene.play("wait 2000")
    assert scene.cuts()["w2"]
