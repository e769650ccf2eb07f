"""Clients that wait for a workflow's turn also wait while its reply is held back behind other workflows' fan-outs."""

from dida.errors import BadRequest
from dida.protocols.wire.durable import Signal
from dida.protocols.wire.flows import Command, Output, Turn, Turned
from dida.protocols.wire.live import ReadPublished
from dida.scheduler.core.effects import AskLedger
from tests.support.leaders import LeadingScheduler

FAN_OUT = Turned([Command("call", "a", "x" * 190_000)])


def signalled_beside_fan_outs():
    """Return a leader whose batch is full, a flow, the replies to a signal for it, and the turn with that signal."""
    it = LeadingScheduler()
    job = it.submit("main")
    for _ in range(3):
        it.submit("main")
    it.tick()
    first, *others = it.asked(Turn)
    it.reply(first, Turned([Command("wait", "go")], outputs=[Output("publish", "stage", ['"before"'])]))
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
