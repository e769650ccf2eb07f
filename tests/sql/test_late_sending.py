"""A task that a commit hook sends is unprotected, which a warning says once for each `on_commit` call."""

import linecache
import warnings
from functools import partial

import pytest
from django.db import transaction

import dida
from tests.sql.support.outbox_setting import app, echo  # noqa: F401 - fixtures
from tests.sql.support.sending import length, unsent

pytestmark = pytest.mark.parametrize(("orm", "backend"), [("django", "sqlite")])


def test_every_form_of_hook_warns_once_at_its_own_line(db, echo):  # noqa: F811
    def helper():
        echo.delay(3)

    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in range(2):
            with transaction.atomic():
                hook = partial(db.submit, length, "a")
                transaction.on_commit(partial(echo.delay, 1))
                transaction.on_commit(lambda: echo.delay(2))
                transaction.on_commit(lambda: helper())
                transaction.on_commit(hook)
    assert [linecache.getline(each.filename, each.lineno).strip() for each in caught] == [
        "transaction.on_commit(partial(echo.delay, 1))",
        "transaction.on_commit(lambda: echo.delay(2))",
        "transaction.on_commit(lambda: helper())",
        "transaction.on_commit(hook)",
    ]
    assert str(caught[0].message).startswith("echo is sent from an on_commit hook")
    assert len(unsent(db)) == 8


def test_a_warning_that_is_an_error_does_not_lose_the_task(db):
    with warnings.catch_warnings(action="error"), pytest.raises(dida.DidaWarning), transaction.atomic():
        transaction.on_commit(lambda: db.submit(length, "a"))
    assert len(unsent(db)) == 1


def test_other_ways_of_sending_are_silent(db, echo, dida_client):  # noqa: F811
    @dida.operator
    def forward() -> None:
        echo.delay(1)

    with warnings.catch_warnings(action="error"):
        transaction.on_commit(lambda: echo.delay(2))  # there is no transaction to be late for
        with transaction.atomic():
            echo.delay_on_commit(3)
            db.submit(forward)  # the test's relay runs it from a hook
    dida_client.runs()
    assert sorted(echo.calls) == [1, 2, 3]


def test_a_test_with_the_client_gets_a_log_record_instead(db, dida_client, caplog):
    with warnings.catch_warnings(action="error"), transaction.atomic():
        transaction.on_commit(lambda: db.submit(length, "a"))
    assert f"{__file__}:" in caplog.text and "length is sent from an on_commit hook" in caplog.text


def test_so_does_any_test_of_djangos(db, caplog, monkeypatch):
    monkeypatch.setattr("django.core.mail.outbox", [], raising=False)  # as setup_test_environment() does
    with warnings.catch_warnings(action="error"), transaction.atomic():
        transaction.on_commit(lambda: db.submit(length, "a"))
    assert "length is sent from an on_commit hook" in caplog.text
