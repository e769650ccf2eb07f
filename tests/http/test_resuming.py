"""An EventSource closes for good on any status but 200, so a passing problem must not give it one."""

import shutil

import pytest
from twisted.internet.defer import fail
from twisted.internet.task import Clock

import dida
from dida.client.requests.conversation import Conversation
from dida.errors import NoSuchRun, TimedOut, Unavailable
from dida.http import server
from tests.http.support import CODE, _Transport
from tests.support.whole import Whole
from tools.harness.chromium import chromium
from tools.harness.nodes import until
from tools.harness.secured import SECURED
from tools.harness.systems import despite_outages

BROWSER = "Accept: text/event-stream"
FOLLOW = """path => {
  window.seen = [];
  window.source = new EventSource(path);
  for (const kind of ["item", "end"]) source.addEventListener(kind, (event) => seen.push(event.lastEventId));
  window.errors = 0;
  source.onerror = () => { errors += 1; };
}"""


def respond(problem, path, header):
    clock = Clock()
    talk = Conversation(["localhost:1"], "test", clock.seconds)
    channel = server.Gateway(clock, talk, lambda call: fail(problem), lambda name: (), dict).buildProtocol(None)
    channel.callLater = clock.callLater
    channel.makeConnection(transport := _Transport())
    channel.dataReceived(f"GET {path} HTTP/1.1\r\nHost: x\r\n{header}\r\n\r\n".encode())
    head, _, body = transport.value().decode().partition("\r\n\r\n")
    return int(head.split()[1]), head, body


@pytest.mark.parametrize("path", ["/v1/runs/r/stream", "/v1/runs/r/events"])
@pytest.mark.parametrize("problem", [TimedOut("no reply\n\ndata: x"), Unavailable("no scheduler")])
@pytest.mark.parametrize("header", [BROWSER, "Last-Event-ID: 3"])
def test_an_outage_gives_an_event_source_a_stream_without_events(path, problem, header):
    status, head, body = respond(problem, path, header)
    assert status == 200
    assert "Content-Type: text/event-stream" in head and "Cache-Control: no-store" in head
    assert [line.partition(":")[0] for line in body.splitlines()] == ["", "retry", ""]
    assert problem.code in body


def test_a_gateway_with_too_many_requests_does_the_same(monkeypatch):
    monkeypatch.setattr(server, "MAX_CONCURRENT_REQUESTS", 0)
    assert respond(None, "/v1/events", BROWSER)[0] == 200
    assert respond(None, "/v1/events", "Accept: */*")[0] == 429


def test_other_problems_clients_and_routes_keep_their_status():
    assert respond(NoSuchRun("r"), "/v1/runs/r/stream", BROWSER)[0] == 404
    assert respond(TimedOut("no reply"), "/v1/runs/r/stream", "Accept: */*")[0] == 504
    assert respond(TimedOut("no reply"), "/v1/runs/r/published/stream", BROWSER)[0] == 504


@pytest.mark.release
@pytest.mark.system
@pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)")
@pytest.mark.skipif(SECURED, reason="the browser has no certificate")
def test_a_browser_resumes_a_stream_after_an_outage_of_the_scheduler(tmp_path):
    whole = Whole(tmp_path, code=CODE)
    gateway, port = whole.start_gateway()
    try:
        with dida.connect(url := f"http://127.0.0.1:{port}") as d, chromium() as browser:
            until("the worker is known", d.operators)
            run = d.submit("tally", "first")
            page = browser.new_page()
            page.set_default_timeout(120_000)
            page.goto(f"{url}/healthz")
            page.evaluate(FOLLOW, f"/v1/runs/{run.id}/stream")
            page.wait_for_function("() => seen.length === 1")
            whole.scheduler.end()
            page.wait_for_function("() => errors >= 2")  # the stream has ended, and one attempt to resume has failed
            assert page.evaluate("source.readyState !== EventSource.CLOSED")
            whole.start_scheduler()
            despite_outages(lambda: run.ask("add", 0, key="last"))
            page.wait_for_function("() => seen.includes('end')")
            assert page.evaluate("seen") == ["1", "2", "end"]
    finally:
        gateway.end()
        whole.end()
