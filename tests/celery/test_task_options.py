"""Which of Celery's messages get the options of `dida.task_options`."""

import pytest
from celery import Celery, chord, group
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

import dida
from dida.errors import UserError
from tests.celery.support.task_options import TENANT, options
from tests.celery.support.tasks import add, app, d, runs_of, task  # noqa: F401 - fixtures

# ruff: noqa: F811


@pytest.fixture
def index(task):
    @task(name="index", ignore_result=True, calls=[])
    def index(text):
        index.calls.append(text)

    return index


def test_only_the_tasks_of_the_block_get_the_options(d, add):
    with TENANT:
        result = add.delay(1, 2)
    add.delay(1, 2)
    assert options(d) == [("ada", "7"), ("", None)]
    assert [run.value() for run in runs_of(d, result)] == [3]


@pytest.mark.parametrize("backend", ["dida://", "cache+memory://", "file"])
def test_only_the_first_tasks_of_a_canvas_get_them(d, app, add, backend, tmp_path):
    app.conf.result_backend = f"file://{tmp_path}" if backend == "file" else backend
    with TENANT:
        (add.s(1, 1) | add.s(1)).delay()
        add.apply_async((1, 1), link=add.s(1))
        add.apply_async((1, "1"), link_error=add.si(1, 1))
        chord([add.s(1, 1), add.s(2, 2)], add.si(3, 3)).delay()
        d.advance(5)
    assert options(d).count(("ada", "7")) == 5
    assert options(d).count(("", None)) == len(options(d)) - 5 >= 3


def test_a_task_sends_with_its_own_options_only(d, task, add):
    @task(bind=True)
    def parent(self):
        add.apply_async((1, 1), headers=self.request.headers)
        with dida.task_options(queue_key="own"):
            add.delay(1, 1)
            return self.replace(add.s(1, 1))

    with TENANT:
        parent.delay()
    assert options(d) == [("ada", "7"), ("", None), ("own", None), ("", None)]


def test_every_kind_of_retry_keeps_the_options(d, task):
    @task(bind=True, ignore_result=True)
    def twice(self):
        if self.request.retries:
            raise KeyError
        with dida.task_options(queue_key="other"):
            self.retry(countdown=1, throw=False)
            raise self.retry(countdown=1)  # only the first continues the run

    with TENANT, dida.task_options(unique="u"):
        result = twice.delay()
    d.advance(5)
    assert [run.status().phase for run in runs_of(d, result)] == ["failed"] * 2
    runs_of(d, result)[-1].retry()
    assert options(d) == [("ada", "7")] * 3


def test_unique_keeps_the_first_call_and_debounce_the_last(d, index):
    for text in "ab":
        with dida.task_options(unique="u"):
            index.apply_async([text], countdown=1, compression="zlib")
        with dida.task_options(unique="v", debounce=2):
            index.delay(text.upper())
    d.advance(5)
    assert index.calls == ["a", "B"]


@pytest.mark.parametrize("options", [{}, {"debounce": 1}])
@pytest.mark.parametrize("stop", ["revoke", "cancel"])
def test_the_id_of_a_task_that_has_joined_stands_for_that_run(d, index, options, stop):
    with dida.task_options(unique="u", **options):
        first, second = (index.apply_async([text], countdown=1) for text in "ab")
    (run,) = runs_of(d, first)
    assert [d.find(each.id).status().run for each in (first, second)] == [run.id] * 2
    if stop == "revoke":
        second.revoke()
    else:
        assert d.find(second.id).cancel()
    d.advance(5)
    assert (index.calls, run.status().phase) == ([], "cancelled")


def test_a_unique_task_sends_its_next_page_but_does_not_repeat_itself(d, task):
    @task(name="page", ignore_result=True, calls=[])
    def page(number):
        page.calls.append(number)
        if len(page.calls) < 10:
            with dida.task_options(unique="pages"):
                page.delay(min(number + 1, 3))

    with dida.task_options(unique="pages"):
        page.delay(1)
    d.advance(5)
    assert page.calls == [1, 2, 3]


def test_unique_is_refused_where_something_would_wait_in_vain(d, app, add, index, tmp_path):
    app.conf.result_backend = f"file://{tmp_path}"  # its chords begin with a task that polls
    everyone = Exchange("all", "fanout")
    app.conf.task_queues = [Queue("celery"), Queue("a", everyone), Queue("b", everyone)]
    one = index.s("a")
    with dida.task_options(unique="u"):
        with pytest.raises(UserError, match="set ignore_result=True"):
            add.delay(1, 1)
        with pytest.raises(UserError, match="routed to 2 queues"):
            index.apply_async(["a"], queue="a")
        linked = [one.clone().set(link=one), one.clone().set(link_error=one)]
        for canvas in (one | one, group(one, one), chord([one, one], one), *linked):
            with pytest.raises(UserError, match="canvas or link"):
                canvas.delay()
    assert options(d) == []


def test_the_key_of_another_task_is_an_error(d, add, index):
    with dida.task_options(unique="u", debounce=1):
        index.delay("a")
        with pytest.raises(OperationalError, match="holds that unique key"):
            add.apply_async((1, 1), ignore_result=True)


def test_another_broker_is_not_affected():
    with Celery(broker="memory://", set_as_current=False, fixups=[]) as other, other.connection() as connection:
        with TENANT, dida.task_options(unique="u"):
            for _ in range(2):
                other.send_task("index", queue="elsewhere")
        messages = [connection.default_channel.basic_get("elsewhere", no_ack=True) for _ in range(2)]
    assert not any("dida" in name for message in messages for name in message.headers)
