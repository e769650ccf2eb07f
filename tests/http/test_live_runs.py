"""Streams, published values, requests, logs and upgrades, over HTTP and with commands that go through the gateway."""

import json
import socket

import httpx
import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from tests.http.support import CODE
from tests.support.whole import Whole
from tools.harness.nodes import until

pytestmark = pytest.mark.system
TEXT = "<b>\x1b[2J\x9b\r\n\nevent: end\ndata: \u2028é"


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    whole = Whole(tmp_path_factory.mktemp("live"), code=CODE)
    gateway, port = whole.start_gateway()
    yield port
    gateway.end()
    whole.end()
    assert "Traceback" not in gateway.output


@pytest.fixture
def d(port):
    with dida.connect(f"http://127.0.0.1:{port}") as client:
        until("the worker is known", client.operators)
        yield client.options(durable=True)


@pytest.fixture
def http(port, d):
    with httpx.Client(base_url=f"http://127.0.0.1:{port}/v1", timeout=30, verify=False) as client:
        yield client


@pytest.fixture
def cli(port):
    env = {"DIDA_URL": f"http://127.0.0.1:{port}"}
    return lambda *words: CliRunner().invoke(main, list(map(str, words)), env=env, catch_exceptions=False, color=True)


@pytest.fixture
def tally(d):
    run = d.submit("tally", TEXT)
    until("it waits", lambda: "signals" in run.status())
    yield run
    run.cancel()


def events(response):
    """Split at every line ending that a browser knows."""
    blocks = [block.splitlines() for block in response.content.split(b"\n\n") if block not in (b"", b":")]
    return [(kind[7:].decode(), id[4:].decode(), json.loads(data[6:])) for kind, id, data in blocks]


def test_a_stream_grows_ends_and_resumes(http, tally):
    path = f"/runs/{tally.id}/stream"
    with http.stream("GET", path) as response:
        chunks = response.iter_bytes()
        assert next(chunks).startswith(b"event: item\nid: 1\n")
        tally.ask("add", 10**30)
        tally.ask("add", 0)
        assert b"event: end" in b"".join(chunks)
    found = events(http.get(path))
    assert [(kind, id) for kind, id, _ in found] == [("item", "1"), ("item", "2"), ("item", "3"), ("end", "end")]
    assert (found[0][2]["value"], found[1][2]["value"], found[3][2]["state"]) == (TEXT, {"total": 10**30}, "done")
    assert events(http.get(f"{path}?after=1")) == found[1:]
    assert events(http.get(f"{path}?after=1", headers={"Last-Event-ID": "2"})) == found[2:]
    assert http.get(path, headers={"Last-Event-ID": "end"}).status_code == 204


def test_a_stream_that_cannot_be_read_is_refused_before_it_begins(http, tally):
    plain = http.post("/runs", json={"input": "0", "operators": ["Sleeps"]}).json()["run"]
    assert "needs a durable run" in http.get(f"/runs/{plain}/stream").json()["detail"]
    assert http.get("/runs/nothing/stream").status_code == 404
    assert http.get(f"/runs/{tally.id}/stream?after=-1").status_code == 400
    assert http.get(f"/runs/{tally.id}/stream", headers={"Last-Event-ID": "x"}).status_code == 400


def test_superseded_items_are_named(http, d, cli):
    run = d.submit("stutters")
    found = events(http.get(f"/runs/{run.id}/stream"))
    assert ([kind for kind, _, _ in found], found[1][2]["superseded"]) == (
        ["item", "superseded", "item", "end"],
        [[1, 1]],
    )
    assert cli("stream", run.id, "--after", 1).stdout.splitlines() == [
        "   2  stutters  superseded: 1 (the step runs again)",
        '   3  stutters  "attempt 2"',
    ]
    bare = cli("stream", run.id, "-o", "value")
    assert (bare.stdout, "superseded: 1" in bare.stderr) == ("attempt 1\nattempt 2\n", True)


@pytest.mark.release
def test_a_reader_that_never_reads_is_disconnected_and_others_go_on(http, port, d, tally):
    run = d.submit("floods", 200)
    run.result(30)
    with socket.socket() as idle:
        idle.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        idle.connect(("127.0.0.1", port))
        idle.sendall(f"GET /v1/runs/{run.id}/stream HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        assert tally.ask("add", 1) == 1
        found = events(http.get(f"/runs/{run.id}/stream"))
        gaps = [data["missing"] for kind, _, data in found if kind == "gap"]
        assert gaps
        assert sum(gaps) + [kind for kind, _, _ in found].count("item") == 200
        until("the gateway has reset it", lambda: idle.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), 30)


def test_published_values(http, cli, tally):
    path, values = f"/runs/{tally.id}/published", {"text": TEXT, "total": 0}
    assert http.get(path).json()["values"] == values
    assert http.get(f"{path}/text").json()["value"] == TEXT
    assert http.get(f"{path}/other").status_code == 404
    assert json.loads(cli("published", tally.id, "-o", "json").stdout)["values"] == values
    assert json.loads(cli("show", tally.id, "-o", "json").stdout)["published"] == values
    assert cli("published", tally.id, "text").stdout_bytes == f"{TEXT}\n".encode()
    assert "  published total = 0\n" in cli("show", tally.id).stdout
    missing = cli("published", tally.id, "other")
    assert (missing.exit_code, "has not published 'other'" in missing.stderr) == (1, True)


def test_a_request_over_http(http, tally):
    path = f"/runs/{tally.id}/requests"
    replies = [http.post(f"{path}/add", json=2, headers={"Idempotency-Key": key}).json()["reply"] for key in "aba"]
    assert replies == [2, 4, 2]
    wrong = http.post(f"{path}/add", json={"value": [1]})
    assert (wrong.status_code, "Expected `int`" in wrong.json()["detail"]) == (400, True)
    late = http.post(f"{path}/misspelt?wait=0.1")
    assert (late.status_code, late.json()["id"].startswith("gateway-")) == (504, True)


def test_a_request_from_the_command_line(cli, tally):
    assert [cli("ask", tally.id, "add", -2, "--key", key).stdout for key in "aba"] == ["-2\n", "-4\n", "-2\n"]
    wrong = cli("ask", tally.id, "add", "two")
    assert (wrong.exit_code, "invalid value for request add" in wrong.stderr) == (2, True)
    late = cli("ask", tally.id, "misspelt", "--timeout", 0.1)
    assert (late.exit_code, "(--key " in late.stderr) == (4, True)
    silent = cli("stream", tally.id, "--after", 9, "--timeout", 0.1)
    assert (silent.exit_code, "after=9" in silent.stderr) == (4, True)


def test_logs_continue_at_a_cursor(http, d, cli):
    run = d.submit("says", "hello")
    lines = [line.split()[2:] for line in cli("logs", run.id, "--follow").stdout.splitlines()]
    assert lines == [["STDOUT", "says", "hello"], ["WARNING", "says", "hello"]]
    path = f"/runs/{run.id}/logs"
    page = http.get(path).json()
    assert ([line["level"] for line in page["lines"]], page["ended"]) == (["STDOUT", "WARNING"], True)
    assert http.get(path, params={"cursor": page["cursor"]}).json()["lines"] == []
    assert [http.get(path, params={"cursor": each}).status_code for each in ("x", "é", "W10")] == [400] * 3
    assert (http.get("/runs/nothing/logs").status_code, cli("logs", "nothing").exit_code) == (404, 1)


@pytest.mark.parametrize("form", ["table", "json", "value"])
def test_no_command_sends_a_terminal_control_characters(cli, tally, form, monkeypatch):
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: True, raising=False)
    monkeypatch.setenv("NO_COLOR", "1")
    tally.ask("add", 0)
    commands = [["stream"], ["logs"], ["published"], ["published", "text"], *[["show"]] * (form != "value")]
    for command, *more in commands:
        output = cli(command, tally.id, *more, "-o", form).stdout_bytes.decode()
        assert "<b>" in output
        assert not set(output) & set("\x1b\x9b\r"), command


def test_an_open_run_with_the_unique_key_is_not_created_again(http, cli, d):
    def start(key=None, **body):
        body = {"input": "a", "operators": ["tally"], "unique": "u", **body}
        response = http.post("/runs", json=body, headers={"Idempotency-Key": key} if key else {})
        return response.status_code, response.json().get("run"), "Idempotent-Replayed" in response.headers

    run = start("first")[1]
    assert [start(), start("second"), start("second")] == [(200, run, False), (200, run, False), (200, run, True)]
    assert start("first") == (200, run, True)
    assert (start(operators=["says"])[0], start("second", input="b")[0]) == (422, 422)
    assert cli("run", "b", "tally", "--unique", "u", "--detach").stdout == f"{run}\n"
    assert "  unique    u\n" in cli("show", run).stdout
    d.find(run).cancel()
    d.find(run).outcome(10)
    assert start("second") == (200, run, True)
    status, delayed, _ = start(debounce="1h", max_wait="2h")
    assert (
        cli("run", "b", "tally", *["--unique=u", "--debounce=1h", "--max-wait=2h", "--detach"]).stdout == f"{delayed}\n"
    )
    assert (status, "b" in d.find(delayed).status().input) == (201, True)
    d.find(delayed).cancel()


def test_show_names_the_keys_that_a_step_waits_for(cli, d):
    run = d.submit("awaits_stock")
    until("it waits", lambda: "  waiting   for a change of 'stock'\n" in cli("show", run.id).stdout)
    run.cancel()


def test_an_upgrade_names_the_flows_that_stay(http, cli, d):
    def deploy(code):
        return http.post("/deployments", json={"files": {"live.py": code}}).json()["version"]

    old = deploy(CODE)
    fits, diverges = d.submit("tally", "a"), d.submit("changing")
    until("both wait", lambda: all("signals" in run.status() for run in (fits, diverges)))
    new = deploy(CODE.replace("old name", "new name"))
    dry = cli("upgrade", "--all", "--dry-run")
    assert f"would upgrade  {fits.id} (tally): {old} -> {new}\n" in dry.stdout
    assert f"would stay     {diverges.id} (changing): it would diverge" in dry.stdout
    assert f"this checks the deployment {new}, and not your working tree" in dry.stderr
    report = http.post("/upgrades", json={"dry_run": True}).json()["flows"]
    assert {each["run"]: each["upgraded"] for each in report} == {fits.id: True, diverges.id: False}
    assert (dry.exit_code, fits.status()["code"]) == (1, old)
    assert (cli("upgrade", fits.id).exit_code, fits.status()["code"]) == (0, new)
    assert cli("upgrade", fits.id).stdout == f"up to date     {fits.id} (tally): {new}\n"
    assert "diverge" in http.post(f"/runs/{diverges.id}/upgrade").json()["flows"][0]["reason"]
    assert [cli("upgrade", *words).exit_code for words in ([], [fits.id, "--all"], ["nothing"])] == [2, 2, 1]
    http.post("/deployments/clear")
