"""The commands that packaged applications send from their web processes."""

import json
import os
import socket
import sys
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery.worker.control import Panel, control_command
from kombu.exceptions import EncodeError

from dida.celery import commands, control, nodes
from dida.celery.broadcast import AwaitedReplies
from dida.celery.checks import warnings_for
from dida.celery.refused_calls import refused_calls
from dida.scheduler.ledger.life import tasks
from tests.celery.support import control as control_support
from tests.celery.support.control import NODE

app, d, echo = control_support.app, control_support.d, control_support.echo
HOST = socket.gethostname()
BUILT_IN = sorted(Panel.data)


@pytest.fixture(autouse=True)
def registry(monkeypatch):
    monkeypatch.setattr(Panel, "data", dict(Panel.data))
    monkeypatch.setattr(Panel, "meta", dict(Panel.meta))


def node(id, host=HOST, queues=(), labels=(), **stats):
    return nodes.Node(id, host, True, queues, labels, stats)


def with_nodes(monkeypatch, *found):
    monkeypatch.setattr(control, "find_nodes", lambda *arguments: found)


def test_active_queues_follow_reservations_labels_and_pauses(d, app, monkeypatch):
    for name in ("checkout", "paused"):
        d.set_queue(name)
    d.set_queue("video", on="gpu")
    d.pause_queue("paused")
    with_nodes(monkeypatch, node("w1"), node("w2", queues=["checkout"]), node("w3", labels=["gpu"]))
    replies = app.control.inspect().active_queues()
    served = {name[:2]: {queue["name"] for queue in queues} - {"default"} for name, queues in replies.items()}
    assert served == {"w1": {"celery", "checkout"}, "w2": {"checkout"}, "w3": {"celery", "checkout", "video"}}
    assert replies[f"w2@{HOST}"][0]["exchange"]["name"] == "checkout"


def test_query_task_finds_a_task_until_it_has_ended(d, app, echo):
    seen = []

    @app.task(bind=True, shared=False, lazy=False)
    def look(self):
        seen.append(app.control.inspect().query_task([self.request.id])[NODE][self.request.id][0])

    ended = look.delay()
    later = echo.apply_async((1,), countdown=60)
    d.pause_queue("celery")
    queued, _ = echo.delay(2), echo.delay(3)
    found = app.control.inspect().query_task(ended.id, later.id, queued.id)[NODE]
    assert seen == ["active"]
    assert {id: (stage, info["args"]) for id, (stage, info) in found.items()} == {
        later.id: ("scheduled", [1]),
        queued.id: ("reserved", [2]),
    }
    assert app.control.inspect().query_task() == {NODE: {}}


def test_a_waiting_task_is_shown_on_a_worker_that_serves_its_queue(d, app, echo, monkeypatch):
    result = echo.apply_async((1,), countdown=60)
    with_nodes(monkeypatch, node("a", queues=["checkout"]), node("b"))
    assert [list(each) for each in app.control.inspect().query_task(result.id).values()] == [[], [result.id]]


def test_revoked_lists_every_page(app, monkeypatch):
    monkeypatch.setattr(tasks, "PAGE_TASKS", 2)
    app.control.revoke(list("abcde"))
    assert app.control.inspect().revoked() == {NODE: list("abcde")}


def test_the_default_name_stands_for_all_workers_of_its_host(app, monkeypatch):
    assert app.control.inspect().stats()[NODE]["pid"] == os.getpid()
    stats = {"uptime": 5, "pid": 7, "concurrency": 2, "max_steps": 0, "totals": {"a.b": 1, "dida.celery.x": 1}}
    with_nodes(monkeypatch, node("w1", processes=[8], **stats), node("w2", processes=[9], **stats), node("w3", "far"))
    name = f"celery@{HOST}"
    assert app.control.ping([name]) == [{name: {"ok": "pong"}}]
    assert app.control.ping(["celery@elsewhere"]) == []
    assert len(app.control.ping()) == 3
    pool = {"max-concurrency": 4, "processes": [8, 9], "max-tasks-per-child": "N/A"}
    assert app.control.inspect([name]).stats() == {name: {"uptime": 5, "pid": 7, "pool": pool, "total": {"a.b": 2}}}


def test_a_command_gets_its_state_and_json_arguments(app):
    calls = []

    @control_command()
    def forget(state, name):
        calls.append(name)
        return {"ok": state.consumer.app is state.app}

    key = uuid4()
    app.conf.task_serializer = "pickle"
    app.control.broadcast("forget", {"name": key})
    app.control.broadcast("forget", {"name": "b"}, destination=["other@host"])
    assert app.control.broadcast("forget", {"name": "c"}, reply=True) == [{NODE: {"ok": True}}]
    assert calls == [key, "c"]
    assert "TypeError" in app.control.broadcast("forget", reply=True)[0][NODE]["error"]
    assert app.control.broadcast("unknown", reply=True) == [{NODE: {"error": "KeyError('unknown')"}}]
    with pytest.raises(EncodeError, match="must be JSON"):
        app.control.broadcast("forget", {"name": object()})


@pytest.mark.parametrize("name", BUILT_IN)
def test_a_worker_runs_no_built_in_command_and_each_has_a_counterpart(name):
    assert list(json.loads(commands.run_command(SimpleNamespace(), name, "{}"))) == ["error"]
    assert Panel.data[name].__name__ in (*commands.ANSWERED_COMMANDS, *commands.COUNTERPARTS)


def test_an_application_may_replace_ping_but_not_revoke(d, app, echo):
    control_command(name="ping")(lambda state: {"ok": "pong", "version": 1})
    control_command(name="revoke")(lambda state, **arguments: None)
    assert app.control.ping() == [{NODE: {"ok": "pong", "version": 1}}]
    result = echo.apply_async((1,), countdown=60)
    result.revoke()
    assert result.state == "REVOKED"
    assert any("command revoke is not called" in each for each in warnings_for(app))


def test_workers_under_one_name_reply_together_and_an_error_wins():
    replies = AwaitedReplies(None, "id", {"celery@a": [node("w1"), node("w2")], "w1@a": [node("w1")]})
    replies.note({"replies": {"w1": '{"ok": 1}'}, "failed": {}})
    assert (replies.take(0), replies.missing) == ({"w1@a": {"ok": 1}}, ("w2",))
    replies.note({"replies": {}, "failed": {"w2": "it is too old"}})
    assert replies.take(0) == {"celery@a": {"error": "it is too old"}}
    with pytest.raises(TimeoutError):
        replies.take(None)


def test_check_finds_refused_commands_in_the_source(tmp_path, monkeypatch):
    refused = "app.control.cancel_consumer(q)\napp.control.broadcast('shutdown')\napp.control.inspect().conf()\n"
    others = "app.control.ping()\napp.control.broadcast('own')\nserver.pool_grow()\n"
    (tmp_path / "views.py").write_text(refused + others)
    monkeypatch.setitem(sys.modules, "store.views", SimpleNamespace(__file__=str(tmp_path / "views.py")))
    found = list(refused_calls({"store"}))
    assert [each.partition(":")[0] for each in found] == [f"store.views line {line}" for line in (1, 2, 3)]
    assert found[0].endswith("cancel_consumer: use dida queue pause")


def test_a_worker_without_the_application_does_not_answer_a_probe(app, monkeypatch):
    with_nodes(monkeypatch, nodes.Node("w1", HOST, False, (), (), {}))
    assert app.control.ping([f"celery@{HOST}"]) == []
