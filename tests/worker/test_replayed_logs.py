"""A replay does not repeat a workflow's records in the application's own log handlers."""

import logging
from contextvars import copy_context
from traceback import extract_stack

import dida
from dida.worker.runner.printing import FlowPrinted, Printed

log = logging.getLogger("bookings")


@dida.task
def book() -> None:
    log.error("task")


@dida.flow
async def trip(flow: dida.Flow) -> None:
    async def branch():
        logging.LoggerAdapter(log).error("branch")
        await flow.sleep(1)

    logging.getLogger().error("root")
    try:
        await flow.gather(branch())
        if log.isEnabledFor(logging.ERROR):  # another answer in the replay would park the run
            await flow.call(book)
        await flow.signal("go")
    finally:
        log.error("end")


def test_each_record_is_handled_once(dida_client, caplog):
    scheduler = dida_client.system.durable
    run = trip.enqueue()
    dida_client.advance(5)

    next_turn = scheduler.turns + 1
    scheduler.crashes = lambda number: number == next_turn
    run.signal("other")
    run.signal("go")
    run.value()
    assert caplog.messages == ["root", "branch", "task", "end"]


def test_only_the_replaying_flow_is_silent(caplog):
    flow = copy_context()
    flow.run(FlowPrinted(lambda: True).enter)
    step = flow.copy()
    step.run(Printed().enter)

    flow.run(log.error, "replay")
    step.run(log.error, "step")
    log.error("outside")
    assert caplog.messages == ["step", "outside"]
    assert flow.run(log.isEnabledFor, logging.ERROR)


def test_a_handler_still_finds_the_author_on_the_stack(monkeypatch):
    """Loguru's recipe for intercepting records skips only the frames of `logging`."""
    files = []
    handler = logging.Handler()
    handler.emit = lambda record: files.extend(frame.filename for frame in extract_stack()[:-1])
    monkeypatch.setattr(log, "handlers", [handler])

    FlowPrinted(lambda: True)
    log.error("outside")
    assert [file for file in files if file != logging.__file__][-1] == __file__


def test_the_filters_of_the_application_still_apply(monkeypatch, caplog):
    monkeypatch.setattr(log, "filters", [lambda record: record.msg != "password"])
    FlowPrinted(lambda: False)
    log.error("password")
    log.error("name")
    assert caplog.messages == ["name"]


def test_further_flows_do_not_deepen_the_stack_of_a_log_call():
    FlowPrinted(lambda: False)
    installed = logging.Logger.filter
    FlowPrinted(lambda: False)
    assert logging.Logger.filter is installed
