"""The result backend, and the ledger's rows beneath it."""

from types import SimpleNamespace

import pytest
from celery import Celery, chord, group
from celery.app.task import Context
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeout
from kombu.exceptions import OperationalError

from dida.base.step_variables import current_attempt
from dida.blobs.store import BlobStore
from dida.errors import Forbidden, StorageFull, Unavailable, Unreachable
from dida.protocols.wire.results import PutResult
from dida.scheduler.ledger.ended import results
from dida.scheduler.ledger.store.rows import StoredResult
from dida.scheduler.server.metrics import ScheduleMetrics, ledger_metrics
from dida.testing import local_client
from tests.support.statuses import filled_by


@pytest.fixture
def d():
    with local_client() as client:
        yield client


@pytest.fixture
def app(d):
    with Celery(broker="dida://", backend="dida://", set_as_current=False, fixups=[]) as made:
        made.conf.update(broker_transport="dida.celery:Transport", result_expires=100)
        yield made


@pytest.fixture
def echo(app):
    @app.task(shared=False, lazy=False, name="Echo a value", calls=[])
    def echo(value):
        echo.calls.append(value)
        return 1 / 0 if value == "fail" else value

    return echo


def test_a_result_survives_the_leader_and_expires(d, app, echo):
    result = echo.apply_async((1,), countdown=3600)
    assert (result.state, result.get()) == ("PENDING", 1)
    d.system.durable.crash()
    d.advance(90)
    assert app.AsyncResult(result.id).state == "SUCCESS"
    d.advance(20)
    with pytest.raises(ResultTimeout):
        app.AsyncResult(result.id).get(1)


def test_only_a_success_is_never_replaced(app):
    seen = []
    for state in ("PROGRESS", "SUCCESS", "PROGRESS"):
        app.backend.store_result("id", {"done": 1}, state)
        seen.append(app.AsyncResult("id").state)
    app.AsyncResult("id").forget()
    assert [*seen, app.AsyncResult("id").state] == ["PROGRESS", "SUCCESS", "SUCCESS", "PENDING"]


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_large_result_goes_to_the_blob_store(d, app, serializer):
    app.conf.update(result_serializer=serializer, result_accept_content=[serializer])
    app.backend.mark_as_done("id", "é" * 2_000_000)
    assert app.AsyncResult("id").get() == "é" * 2_000_000
    assert [kind for kind, _ in d.system.durable.ledger.table.blobs] == [StoredResult]


@pytest.mark.parametrize(("size", "blobs"), [(16_000, 0), (17_000, 1)])
def test_a_result_of_over_16_kib_goes_there_too(d, app, size, blobs):
    app.backend.mark_as_done("id", "x" * size)
    assert (app.AsyncResult("id").get(), len(d.system.durable.ledger.table.blobs)) == ("x" * size, blobs)


@pytest.mark.parametrize("problem", [StorageFull, Forbidden, Unavailable, Unreachable])
def test_a_result_that_fits_a_line_needs_no_working_blob_store(d, app, echo, monkeypatch, problem):
    def refuse(*call):
        refused.append(call)
        raise problem("the store is broken")

    refused = []
    monkeypatch.setattr(BlobStore, "save", refuse)
    assert (echo.delay("x" * 20_000).get(), len(refused)) == ("x" * 20_000, 1)


def test_a_longer_result_reports_the_blob_store_s_problem(d, app, monkeypatch):
    def refuse(*call):
        raise StorageFull("the store is full")

    monkeypatch.setattr(BlobStore, "save", refuse)
    with pytest.raises(OperationalError, match="the store is full"):
        app.backend.mark_as_done("id", "x" * 2_000_000)


def test_a_longer_result_waits_for_an_unreachable_blob_store(d, app, monkeypatch):
    """A result that does not fit a line is not lost while the store's gateway restarts."""

    def save_after_a_restart(*call):
        monkeypatch.setattr(BlobStore, "save", save)
        raise Unreachable("the gateway is restarting")

    save = BlobStore.save
    monkeypatch.setattr(BlobStore, "save", save_after_a_restart)
    app.backend.mark_as_done("id", "x" * 2_000_000)
    assert app.AsyncResult("id").get() == "x" * 2_000_000


def test_a_cancelled_task_stops_waiting_for_a_result(d, app, monkeypatch):
    polls = []
    monkeypatch.setattr(type(app.backend.store), "changes", lambda *call: polls.append(call) or {})
    token = current_attempt.set(SimpleNamespace(is_interrupted=True, is_closed=False))
    try:
        with pytest.raises(Unavailable, match="waits no longer"):
            app.AsyncResult("never").get(timeout=1)
    finally:
        current_attempt.reset(token)
    assert len(polls) == 1


def test_a_group_is_saved(app, echo):
    sent = group([echo.s(1), echo.s(2)], app=app).delay()
    sent.save()
    assert app.GroupResult.restore(sent.id).get() == [1, 2]


def test_a_chord_keeps_its_order_and_leaves_no_parts(d, app, echo, monkeypatch):
    monkeypatch.setattr(results, "PAGE_BYTES", 500)
    header = [echo.s(number).set(countdown=60 * (12 - number) // 8, ignore_result=True) for number in range(12)]
    assert chord(header, echo.s(), app=app).delay().get() == list(range(12))
    assert len(d.system.durable.ledger.table[StoredResult]) == 2


def test_a_failure_ends_the_chord(app, echo):
    result = chord([echo.s(1), echo.s("fail")], echo.s(), app=app).delay()
    assert (result.state, echo.calls) == ("FAILURE", [1, "fail"])


def report(app, body, index, **fields):
    request = Context(id=f"t{index}", group="g", group_index=index, chord=body, **fields)
    app.backend.mark_as_done(request.id, index, request)


def test_the_body_is_sent_once_although_its_sender_dies(app, echo, monkeypatch):
    def die_at_closing(key, value, *arguments, put=app.backend.store.put, **fields):
        if value == "closed":
            raise SystemExit
        return put(key, value, *arguments, **fields)

    app.backend.set_chord_size("g", 2)
    report(app, echo.s(), 0)
    report(app, echo.s(), 0)
    with monkeypatch.context() as patches:
        patches.setattr(app.backend.store, "put", die_at_closing)
        with pytest.raises(SystemExit):
            report(app, echo.s(), 1)
    report(app, echo.s(), 1)
    report(app, echo.s(), 1)
    assert echo.calls == [[0, 1]]


def test_the_oldest_finished_results_make_room_but_not_those_of_a_chord(d, app, echo, monkeypatch):
    monkeypatch.setattr(results, "BUDGET_BYTES", 6000)
    app.backend.set_chord_size("g", 3)
    report(app, echo.s(), 0)
    app.backend.store_result("busy", None, "STARTED")
    for number in range(20):
        app.backend.mark_as_done(str(number), number)
    assert [app.AsyncResult(id).state for id in ("t0", "busy", "0", "19")] == [
        "SUCCESS",
        "STARTED",
        "PENDING",
        "SUCCESS",
    ]
    for index in (1, 2):
        d.advance(90)
        report(app, echo.s(), index)
    assert echo.calls == [[0, 1, 2]]


def test_open_chords_are_bounded(app, monkeypatch):
    monkeypatch.setattr(results, "BUDGET_BYTES", 500)
    app.backend.set_chord_size("one", 2)
    with pytest.raises(OperationalError, match="open groups"):
        app.backend.set_chord_size("two", 2)


@pytest.mark.parametrize("size", [10_000, 400_000])
@pytest.mark.slow
def test_a_chord_may_have_more_results_than_fit_the_ledger(app, echo, monkeypatch, size):
    monkeypatch.setattr(results, "BUDGET_BYTES", 100_000)
    chord([echo.s("x" * size) for _ in range(12)], echo.s(), app=app).delay()
    assert echo.calls[12:] == [["x" * size] * 12]


@pytest.mark.slow
def test_a_chord_that_cannot_fit_fails_and_gives_its_room_back(app, echo, monkeypatch):
    monkeypatch.setattr(results, "BUDGET_BYTES", 100_000)
    result = chord([echo.s(number) for number in range(135)], echo.s(), app=app).delay()
    with pytest.raises(ChordError, match=r"open groups.*MiB"):
        app.AsyncResult(result.id).get()
    assert result.parent.results[-1].get() == 134
    assert chord([echo.s(1), echo.s(2)], echo.s(), app=app).delay().get() == [1, 2]


@pytest.mark.parametrize("shape", ["tasks", "chains"])
def test_retrying_the_failed_members_of_a_chord_runs_its_body_once(d, app, echo, shape):
    @app.task(shared=False, lazy=False, is_fixed=False)
    def flaky(value):
        return value if flaky.is_fixed else 1 / 0

    members = [flaky.s(number) if shape == "tasks" else flaky.s(number) | echo.s() for number in (2, 3)]
    result = chord([echo.s(1), *members], echo.s().on_error(echo.si("errback")), app=app).delay()
    first, second = (d.find(each["run"]) for each in d.runs(phase="failed").runs)
    first.retry()
    flaky.is_fixed = True
    first.retry()
    assert app.AsyncResult(result.id).state == "FAILURE"
    second.retry()
    assert app.AsyncResult(result.id).get() == [1, 2, 3]
    assert (echo.calls.count([1, 2, 3]), echo.calls.count("errback")) == (1, 1)


def test_ids_may_have_any_length(d, app, echo):
    long = "a" * 600
    sent = [echo.apply_async((number,), task_id=f"{long}{number}") for number in (1, 2)]
    assert [each.get() for each in sent] == [1, 2]
    app.GroupResult(long, sent).save()
    assert app.GroupResult.restore(long).get() == [1, 2]
    header = group([echo.s(number).set(task_id=f"{long}{number}") for number in (3, 4)], app=app, task_id=long)
    assert chord(header, echo.s(), app=app).delay().get() == [3, 4]
    assert max(map(len, d.system.durable.ledger.table[StoredResult])) <= 500  # a real scheduler refuses longer keys


def test_a_full_storage_keeps_the_newest_results_and_reports_the_others(d):
    ledger = d.system.durable.ledger
    election = d.system.durable.machine.election
    warnings = []
    ledger.environment.warn = warnings.append
    for number in range(20):
        ledger.results.put(PutResult(f"small{number}", "x"), ledger.environment.wall(), True)
    assert (len(ledger.table[StoredResult]), warnings) == (20, [])
    for number in range(20):
        ledger.results.put(PutResult(f"large{number}", "x" * 400_000), ledger.environment.wall(), True)
    (problem,) = filled_by(election)["problems"]
    assert "--max-memory" in problem
    assert warnings == [problem]
    metrics = {each.name: each.values for each in ledger_metrics(election, ScheduleMetrics())}
    assert metrics["results_dropped_total"] == [({}, 35)]
    d.advance(results.DROP_REPORT_SECONDS + 1)
    assert "problems" not in filled_by(election)
