"""A turn whose reply is held back still counts as in flight, and its workflow goes on afterwards."""

from attrs import evolve

from dida.errors import BadRequest
from dida.protocols.wire.durable import Signal
from dida.protocols.wire.flows import Command, Output, Turn, Turned
from dida.protocols.wire.live import ReadPublished
from dida.protocols.wire.runs import Run
from dida.scheduler.core.effects import AskLedger
from dida.scheduler.ledger.replay import turns
from dida.storage.replication.state import room
from tools.harness.leaders import LeadingScheduler

FAN_OUT = Turned([Command("call", "a", "x" * 190_000)])
WAIT = Command("wait", "go")


def signalled_beside_fan_outs(command=WAIT):
    """Return a leader whose batch is full, a flow, the replies to a signal for it, and the turn with that signal."""
    it = LeadingScheduler()
    job = it.submit("main")
    for _ in range(3):
        it.submit("main")
    it.tick()
    first, *others = it.asked(Turn)
    it.reply(first, Turned([command], outputs=[Output("publish", "stage", ['"before"'])]))
    verdicts = it.start(it.machine.requests.signal(Signal(job.id, "go", "1")))
    turn = it.asked(Turn)[-1]
    assert not verdicts

    it.delay(AskLedger)
    it.start(it.machine.requests.change(Signal(others[0].request.run, "other", "1")))  # its commit is slow
    for query in others:
        it.reply(query, FAN_OUT)
    return it, job, verdicts, turn


def test_the_sender_of_a_signal_hears_that_it_was_rejected():
    it, job, verdicts, turn = signalled_beside_fan_outs()
    (signal,) = turn.request.events
    it.reply(turn, Turned([Command("take", signal.id, "expected a str", target=0)]))
    assert job in it.ledger.jobs.flows.held

    it.release()
    assert [type(each) for each in verdicts] == [BadRequest]


def test_a_client_reads_what_its_signal_has_published():
    it, job, _, turn = signalled_beside_fan_outs()
    (signal,) = turn.request.events
    early = it.start(it.machine.live.published(ReadPublished(job.id)))
    it.reply(turn, Turned([Command("take", signal.id, target=0)], outputs=[Output("publish", "stage", ['"after"'])]))
    assert job in it.ledger.jobs.flows.held
    late = it.start(it.machine.live.published(ReadPublished(job.id)))

    it.release()
    assert [reply.object["values"] for reply in (*early, *late)] == [{"stage": '"after"'}] * 2


def turns_of(it, job):
    return [query.request for query in it.asked(Turn) if query.request.run == job.id]


def test_a_flow_gets_no_further_turn_until_its_held_reply_is_applied():
    it, job, _, turn = signalled_beside_fan_outs()
    it.reply(turn, Turned([WAIT]))
    it.start(it.machine.requests.change(Signal(job.id, "go", "2")))
    assert not list(it.ledger.turns.due(it.workers.reachable))

    it.release()
    assert turns_of(it, job)[-1].number == turn.request.number + 1


def test_no_turn_travels_with_a_call_while_a_reply_is_held():
    it, job, _, turn = signalled_beside_fan_outs(Command("call", "a"))
    (child,) = it.ledger.jobs.families.children_of(job)
    it.reply(turn, Turned([Command("call", "b")]))
    assert not it.ledger.turns.holder(child)


def test_a_flow_that_is_upgraded_while_its_reply_is_held_is_replayed():
    it, job, _, turn = signalled_beside_fan_outs()
    it.reply(turn, Turned([Command("call", "b")]))
    it.ledger.retries.resume(job, fresh=False)
    assert not list(it.ledger.turns.due(it.workers.reachable))

    it.release()
    it.tick()
    assert [each.number for each in turns_of(it, job)] == [0, 1, 0]
    assert not it.ledger.jobs.families.children_of(job)


def pass_time(it, seconds):
    for _ in range(round(4 * seconds)):
        it.storage.node.tick(0.25)
        it.tick(0.25)


def test_flows_whose_replies_a_full_storage_has_held_back_reach_their_end(monkeypatch):
    it = LeadingScheduler()
    jobs = [it.submit("main") for _ in range(8)]
    for _ in range(20):  # so that the flows' growth is within the slow lane's share
        it.start(it.machine.submit(Run("x" * 200_000, ("a",), durable=True, delay=3600.0)))
    pass_time(it, 1)
    state = it.storage.node.state
    state.context.config = evolve(state.context.config, max_memory=int(room.used(state) / 1.3))
    pass_time(it, 1)

    monkeypatch.setattr(turns, "MAX_TURNS_IN_FLIGHT", 2)
    for query in it.asked(Turn):
        it.reply(query, Turned([WAIT], more=True))
    assert list(it.ledger.jobs.flows.held) == jobs

    it.effects.clear()
    for _ in range(20):
        pass_time(it, 0.5)
        queries = it.asked(Turn)
        it.effects.clear()
        for query in queries:
            it.reply(query, Turned([Command("return", value="1")]))
    assert {job.phase for job in jobs} == {"done"}
