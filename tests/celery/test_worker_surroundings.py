"""What applications put around their worker: bootsteps, a handler for printed text, and a transport in the URL."""

import logging
import sys
from logging.handlers import BufferingHandler

import pytest
from celery import bootsteps

from dida.celery import checks
from dida.celery.bootsteps import sort_steps
from dida.celery.client import destination_of
from dida.celery.redirection import copying_output
from dida.celery.worker import worker_of
from dida.machine.cluster.standing import require_local_urls
from tests.celery.support.settings import application

URL = "dida.celery:Transport+dida://"


class Probe(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Timer",)

    def start(self, parent):
        parent.events = ["start"]
        parent.timer.call_after(0, parent.events.append, ("timer",))

    def stop(self, parent):
        parent.events.append("stop")


class AfterProbe(bootsteps.StartStopStep):
    requires = (Probe,)

    def start(self, parent):
        raise ValueError("broken")


class NeedsPool(bootsteps.Step):
    requires = ("celery.worker.components:Pool",)


@pytest.fixture
def app():
    with application() as made:
        yield made
        made.conf.broker_url = "memory://"  # the transport binds the queues of every live application


def test_a_bootstep_is_started_timed_and_stopped_although_another_fails(app, caplog):
    app.steps["worker"].update([AfterProbe, Probe])
    worker = worker_of(app)
    worker._bootsteps.create()
    assert worker.heartbeat_interval
    worker.on_ready()
    worker.on_heartbeat()
    worker.on_stopped()
    assert worker.events == ["start", "timer", "stop"]
    assert "AfterProbe has failed" in caplog.text


def test_check_names_the_bootsteps_that_do_not_run(app):
    app.steps["worker"].update([AfterProbe, NeedsPool])
    app.steps["consumer"].add("shop:Listener")
    assert sort_steps(app)[0] == [Probe, AfterProbe]
    listener, pool = checks.warnings_for(app)
    assert "shop:Listener does not run" in listener and "NeedsPool does not run" in pool


def test_a_handler_gets_printed_text_once_even_if_it_prints(capsys, caplog, monkeypatch):
    class Printing(logging.Handler):
        def emit(self, record):
            sys.stderr.write(f"{record.levelname} {record.getMessage()}\n")

    monkeypatch.setattr(logging.getLogger("celery.redirected"), "handlers", [Printing()])
    with copying_output("ERROR"):
        sys.stdout.write("100%\n")
    assert capsys.readouterr() == ("100%\n", "ERROR 100%\n")
    assert not caplog.records


def test_a_record_of_printed_text_names_a_function_as_in_celery(monkeypatch):
    handler = BufferingHandler(10)
    monkeypatch.setattr(logging.getLogger("celery.redirected"), "handlers", [handler])
    with copying_output("ERROR"):
        sys.stdout.write("hello")
    assert [(each.funcName, each.lineno > 0) for each in handler.buffer] == [("write", True)]


@pytest.mark.parametrize("is_accepted", [True, False])
def test_a_transport_in_the_url_is_denied_only_if_kombu_refuses_it(app, monkeypatch, is_accepted):
    monkeypatch.setattr(checks, "_accepts_transport_in_url", lambda: is_accepted)
    app.conf.update(broker_url=URL, broker_transport=None)
    assert ["kombu 5.7" in each for each in checks.warnings_for(app)] == ([] if is_accepted else [True])


def test_a_transport_in_the_url_is_no_part_of_the_address():
    assert destination_of(f"{URL}localhost:2000", None, "broker_url").url == ("localhost:2000",)
    require_local_urls("broker_url", [f"{URL}localhost:2000"], ["localhost:2000"], "")


def test_overlapping_tasks_copy_their_text_once_and_leave_the_streams_as_they_were(monkeypatch):
    handler = BufferingHandler(10)
    monkeypatch.setattr(logging.getLogger("celery.redirected"), "handlers", [handler])
    streams = sys.stdout, sys.stderr
    monkeypatch.setattr(sys, "stdout", sys.stdout)
    monkeypatch.setattr(sys, "stderr", sys.stderr)
    first, second = copying_output("ERROR"), copying_output("ERROR")
    first.__enter__()
    with second:
        sys.stdout.write("both\n")
        first.__exit__(None, None, None)
        sys.stdout.write("the second\n")
    assert [each.getMessage() for each in handler.buffer] == ["both", "the second"]
    assert (sys.stdout, sys.stderr) == streams
