"""Any member may be the one that finishes a chord, and it then handles the outcomes of the sensitive ones."""

import logging

import pytest
from celery import _state, chord

from dida.celery.definition import definition_of_task
from dida.client.lowlevel import ask_leader
from dida.protocols.wire.results import GetResults
from tests.celery.support import control
from tests.functions.support import MARKER, shown
from tools.harness.specs import change_spec

app, d = control.app, control.d


@pytest.fixture
def tasks(app, monkeypatch, caplog):
    app.conf.result_backend = "dida://"
    monkeypatch.setattr(_state._tls, "current_app", app)
    caplog.set_level(logging.INFO)

    @app.task(name="vault.read", shared=False, lazy=False)
    def read(fails):
        if fails:
            raise ValueError(MARKER)
        return MARKER

    @app.task(name="shop.divide", shared=False, lazy=False)
    def divide(number):
        return 1 // number

    @app.task(name="shop.collect", shared=False, lazy=False)
    def collect(results):
        return results

    change_spec(definition_of_task(read), sensitive=True)
    return read, divide, collect


def is_for_viewers(d, key):
    reply = ask_leader(d, GetResults({key: 0}))
    assert reply["results"]
    return not reply.get("sensitive")


def test_the_error_of_a_sensitive_member_stays_hidden(d, tasks, caplog):
    read, divide, collect = tasks
    result = chord([read.s(True), divide.s(1).set(countdown=5)], collect.s()).delay()
    d.advance(10)
    assert MARKER in str(result.result)
    assert "ChordError" in caplog.text and MARKER not in caplog.text
    assert MARKER not in shown(d)
    assert not is_for_viewers(d, f"celery-task-meta-{result.id}")


def test_the_body_is_sensitive_if_any_member_is(d, tasks, caplog):
    read, divide, collect = tasks
    result = chord([read.s(False), divide.s(1).set(countdown=5)], collect.s()).delay()
    assert result.get() == [MARKER, 1]
    assert MARKER not in caplog.text + shown(d)


def test_a_failed_chord_keeps_the_results_of_its_members_hidden(d, tasks, caplog):
    read, _, collect = tasks
    calls = []

    @read.app.task(name="shop.flaky", shared=False, lazy=False)
    def flaky():
        calls.append(1)
        return 1 // (len(calls) - 1)

    result = chord([read.s(False), flaky.s().set(countdown=5)], collect.s()).delay()
    d.advance(10)
    assert not is_for_viewers(d, read.backend.get_key_for_chord(result.parent.id))
    (failed,) = d.runs(phase="failed").runs
    d.find(failed.run).retry()
    d.advance(10)
    assert d.runs().runs[0].phase == "done" and len(d.runs().runs) == 3
    assert MARKER not in caplog.text + shown(d)


def test_a_chord_without_sensitive_members_stays_visible(d, tasks):
    _, divide, collect = tasks
    result = chord([divide.s(1), divide.s(1)], collect.s()).delay()
    assert result.get() == [1, 1]
    assert is_for_viewers(d, f"celery-task-meta-{result.id}")
