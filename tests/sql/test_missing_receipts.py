"""A marked function that runs in a step without a receipt says so, on the run and once in the log."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import wraps

import pytest
from celery import Celery

import dida
from dida.testing import run_chain
from tests.sql.support.sql_steps import keys, once

pytestmark = once


@pytest.fixture
def book(db):
    @db.transaction
    def book() -> None:
        pass

    return book


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *args).result()


def warnings_of(function):
    return run_chain(dida.operator(function)).steps[0].warnings


def test_a_helper_warns_on_every_run_and_once_in_the_log(db, book, caplog):
    def credit() -> None:
        book()
        book()

    for _ in range(2):
        (warning,) = warnings_of(credit)
        assert warning.startswith("credit: book has no receipt")
    (record,) = caplog.records
    assert "book has no receipt" in record.getMessage()
    assert keys(db) == []


def test_a_wrapper_that_uses_a_thread_must_copy_the_context(db, book):
    (warning,) = warnings_of(wraps(book)(lambda: in_thread(book)))
    assert "book has no receipt" in warning
    assert "copy_context" in warning
    assert not warnings_of(wraps(book)(lambda: in_thread(copy_context().run, book)))
    assert len(keys(db)) == 1


def test_a_helper_in_a_thread_warns_too(book):
    def credit() -> None:
        in_thread(book)

    assert "book has no receipt" in warnings_of(credit)[0]


def test_a_helper_is_covered_inside_an_sql_step_but_not_beside_it(db, book):
    @db.transaction
    def credit() -> None:
        book()

    assert not warnings_of(credit)
    assert "book has no receipt" in warnings_of(wraps(credit)(lambda: book() or credit()))[0]


def test_a_method_that_a_base_class_calls_warns(db, dida_client, caplog):
    with Celery(set_as_current=False) as app:
        app.conf.broker_transport = "dida.celery:Transport"

        class Base(app.Task):
            def run(self):
                self.process()

        class Credit(Base):
            name = "credit"

            @db.transaction
            def process(self):
                pass

        dida_client.call(app.register_task(Credit()))
        assert "process has no receipt" in caplog.text


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("call", [lambda helper: helper(), in_thread], ids=["directly", "in a thread"])
def test_a_test_that_calls_a_helper_gets_a_log_record_and_no_python_warning(book, dida_client, caplog, call):
    @dida.operator
    def credit() -> None:
        call(book)

    dida_client.call(credit)
    assert "book has no receipt" in caplog.text


def test_a_call_outside_any_step_is_silent(book, caplog):
    warnings_of(book)
    book()
    in_thread(book)
    assert caplog.records == []
