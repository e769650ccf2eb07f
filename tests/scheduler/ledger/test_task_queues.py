"""The leader applies the queue and the priority of a task, also if it hears of them after the run has arrived."""

from contextlib import suppress

import pytest

from dida.errors import BadRequest
from dida.protocols.wire.bundles import version_of
from dida.protocols.wire.deployments import Deploy, Manifest
from dida.protocols.wire.durable import ChangeQueue, Retry
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.runs import Cancel
from dida.protocols.wire.specs import TaskSpec
from dida.scheduler.ledger import ledger
from dida.scheduler.ledger.store.rows import Format, Queue
from tools.harness.ledgers import StoredLedger
from tools.harness.specs import list_code


@pytest.fixture
def it():
    return StoredLedger(room=0)


def declare(it, *declared):
    list_code(it.environment.catalog, "w1", ["a"], task_queues={"a": declared} if declared else {})
    it.advance()


def place(it, run):
    return it.jobs.all[run].queue, it.jobs.all[run].priority


def test_listing_a_task_creates_its_queue_and_leaves_an_existing_one_alone(it):
    declare(it, "mail", None)
    it.answer(ChangeQueue("pause", "mail"))
    declare(it, "mail", 1)
    assert it.jobs.backlogs["mail"].settings.paused
    assert it.environment.catalog.declared.has_declarations


def test_a_deployment_creates_the_queues_of_its_tasks(it):
    catalog = it.environment.catalog
    catalog.declared.on_bundle("v1", Manifest({"a": "a.py"}, task_queues={"a": ("mail", 5)}))
    catalog.declared.on_deployed("v1", 0.0)
    it.jobs.code = "v1"
    it.advance()
    assert "mail" in it.jobs.backlogs
    assert place(it, it.submit()) == ("mail", 5)


def test_runs_that_came_before_any_worker_move_to_their_queue_after_a_failover(it):
    due, delayed, own, cancelled = it.submit(), it.submit(delay=60), it.submit(queue="default"), it.submit()
    it.advance()
    it.fail_over()
    it.answer(Cancel(cancelled))
    declare(it, "mail", 5)
    assert [place(it, run) for run in (due, delayed, own)] == [("mail", 5), ("mail", 5), ("default", 5)]

    it.room = 10
    assert sorted(it.advance()) == sorted([due, own])
    assert it.advance(60) == [delayed]
    it.answer(Retry(cancelled))
    assert place(it, cancelled) == ("mail", 5)


@pytest.mark.parametrize(("first", "kept"), [((), ("default", 0)), (("mail", 5), ("mail", 5))])
def test_a_stored_run_keeps_its_queue_when_the_code_changes(it, first, kept):
    early = it.submit()
    it.advance()
    declare(it, *first)
    late = it.submit()
    it.advance()
    it.fail_over()
    declare(it, "other", 9)
    assert place(it, early) == place(it, late) == kept


def test_a_debounced_run_is_joined_while_no_worker_lists_its_task(it):
    declare(it, "mail", None)
    first = it.submit(unique="key", debounce=5)
    it.environment.catalog.offers.on_connected("w1")
    assert it.submit(unique="key", debounce=5) == first


def test_a_run_says_so_if_its_queue_cannot_be_created(it, monkeypatch):
    monkeypatch.setattr(ledger, "MAX_QUEUES", 1)
    declare(it, "mail", None)
    assert "a stays in queue default, because there are 1 queues" in it.jobs.all[it.submit()].warnings[0]


def test_a_debounced_run_waits_for_its_predecessor_when_the_task_changes_its_queue(it):
    it.room = 10
    declare(it, "mail", None)
    first = it.submit(unique="key", debounce=5)
    assert it.advance(5) == [first]

    declare(it, "other", None)
    second = it.submit(unique="key", debounce=5)
    assert it.advance(60) == []
    it.finish(first)
    assert it.advance() == [second]


def test_a_run_that_started_before_its_task_was_listed_stays_where_it_is(it):
    it.room = 10
    run = it.submit()
    assert it.advance() == [run]
    declare(it, "mail", 5)
    assert place(it, run) == ("default", 0)


def test_the_newest_declaration_counts_while_workers_differ(it):
    declare(it, "mail", 5)
    list_code(it.environment.catalog, "w2", ["a"], task_queues={"a": ("other", 9)})
    declare(it, "mail", 5)  # the older worker repeats its list
    assert place(it, it.submit()) == ("other", 9)


def test_a_slow_worker_still_decides_the_queue(it):
    declare(it, "mail", 5)
    it.environment.catalog.offers.on_no_reply("w1")
    assert place(it, it.submit()) == ("mail", 5)


def test_a_new_queue_has_the_limits_that_came_with_the_code_before_its_first_run(it):
    it.room = 10
    catalog = it.environment.catalog
    list_code(catalog, "w1", ["a"], more_specs={"a": TaskSpec(is_complete=False)})
    runs = [it.submit() for _ in range(3)]
    assert it.advance() == []

    limits = ChangeQueue("set", "mail", concurrency=1)
    list_code(catalog, "w1", ["a"], more_specs={"a": TaskSpec(queue="mail")}, named_queues=(limits,))
    assert it.advance() == runs[:1]


def test_a_queue_that_the_code_names_takes_runs_at_once_and_keeps_later_limits(it):
    catalog = it.environment.catalog
    list_code(catalog, "w1", ["a"], named_queues=(ChangeQueue("set", "reports", concurrency=1),))
    assert place(it, it.submit(queue="reports")) == ("reports", 0)

    it.answer(ChangeQueue("set", "reports", concurrency=7))
    list_code(catalog, "w2", ["a"], named_queues=(ChangeQueue("set", "reports", concurrency=1),))
    it.advance()
    assert it.jobs.backlogs["reports"].settings.concurrency == 7


def test_a_queue_that_a_sender_has_created_releases_its_runs_once_the_code_names_it():
    it = StoredLedger(workers=lambda: {"w1": ("w1", 1)}, has_worker_token=lambda: True)
    runs = [it.submit(queue="mail") for _ in range(2)]
    assert it.advance() == []

    limits = ChangeQueue("set", "mail", concurrency=1)
    list_code(it.environment.catalog, "w1", ["a"], named_queues=(limits,))
    assert it.advance() == runs[:1]


MAIL = ChangeQueue("set", "mail", concurrency=1)


def release(it, worker="w1", **queues):
    list_code(it.environment.catalog, worker, ["a"], **queues)


def concurrency(it):
    it.advance()
    return it.jobs.backlogs["mail"].settings.concurrency


@pytest.mark.parametrize("field", ["named_queues", "other_queues"])
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_queue_that_never_had_limits_gets_those_of_new_code_before_it_starts(it, field, is_declared):
    it.room = 10
    it.answer(ChangeQueue("set", "mail", declared=is_declared))
    it.advance()
    runs = [it.submit(queue="mail") for _ in range(4)]
    release(it, **{field: (MAIL,)})
    release(it, "old", named_queues=(ChangeQueue("set", "mail"),))
    assert it.advance() == runs[:1]


def test_a_table_that_no_code_names_creates_no_queue_but_limits_the_one_that_a_sender_creates(it):
    release(it, other_queues=(MAIL,))
    it.advance()
    assert "mail" not in it.jobs.backlogs
    it.answer(ChangeQueue("set", "mail"))
    assert concurrency(it) == 1


@pytest.mark.parametrize(
    ("name", "value"), [("rate", 2.0), ("per_key", 1), ("on", "gpu"), ("fair", True), ("per_key_rate", 2.0)]
)
def test_any_limit_of_new_code_reaches_the_queue_also_if_it_is_the_only_one(it, name, value):
    it.ledger.table.put(Format("ledger", LEDGER_FORMAT))
    it.answer(ChangeQueue("set", "mail"))
    release(it, named_queues=(ChangeQueue("set", "mail", **{name: value}),))
    it.advance()
    assert getattr(it.jobs.backlogs["mail"].settings, name) == value


def test_the_limits_beside_a_workers_own_code_do_not_apply_while_a_deployment_is_current(it):
    declared = it.environment.catalog.declared
    declared.on_bundle("v1", Manifest({"a": "a.py"}))
    declared.on_deployed("v1", 0.0)
    release(it, named_queues=(MAIL,))
    it.answer(ChangeQueue("set", "mail"))
    assert concurrency(it) == 0


def test_a_limit_that_somebody_has_removed_does_not_return_with_new_code(it):
    it.answer(ChangeQueue("set", "mail", rate=5.0))
    it.answer(ChangeQueue("set", "mail", rate=0.0))
    it.advance()
    release(it, named_queues=(MAIL,))
    it.answer(ChangeQueue("set", "mail"))
    assert concurrency(it) == 0


@pytest.mark.parametrize(("had", "is_refused", "expected"), [(0, False, 1), (0, True, 0), (3, False, 0)])
def test_a_deployment_brings_the_first_limits_as_it_becomes_current(it, had, is_refused, expected):
    for limit in (had, 0):
        it.answer(ChangeQueue("set", "mail", concurrency=limit))
    version = version_of(b"code")
    it.ledger.deployments.upload(version, 0, b"damaged" if is_refused else b"code")
    with suppress(BadRequest):
        it.ledger.deployments.change(Deploy("set", version, queues=(MAIL,)))
    assert concurrency(it) == expected


@pytest.mark.parametrize(
    ("row", "is_new"),
    [
        ({}, True),
        ({"from_project": True}, False),
        ({"rate": 1.0}, False),
        ({"declared_limits": (1, 0.0, 0, "")}, False),
    ],
)
def test_a_queue_of_an_earlier_release_is_new_only_if_nothing_suggests_a_limit(row, is_new):
    assert Queue("mail", **row).never_had_limits == is_new
