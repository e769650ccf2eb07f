"""`dida_client` in a test that has set Django up and runs in a transaction, as under pytest-django."""

import pytest
from django.db import connection, transaction
from django.test import TestCase, override_settings
from shop import tasks
from shop.models import Order

from tools.harness.specs import list_code


@pytest.fixture(autouse=True)
def _rolled_back():
    block = transaction.atomic()
    block._from_testcase = True
    with block:
        before, opened = Order.objects.count(), connection.connection
        yield
        assert connection.connection is opened
        transaction.set_rollback(True)
    assert Order.objects.count() == before


def test_steps_share_the_transaction_of_the_test(dida_client):
    Order.objects.all().delete()
    assert [dida_client.call("add_order", "tea"), dida_client.call("add_order_later", "jam")] == [1, 2]
    assert dida_client.call(tasks.count_orders) == Order.objects.count() == 2


def test_tasks_are_enqueued_on_the_fixture(dida_client):
    for nested in (tasks.nested, tasks.nested_later):
        result = nested.get_result(nested.using(queue_name="mail").enqueue(7).id)
        assert tasks.same.get_result(result.return_value).return_value == 7
    failed = tasks.flaky.get_result(tasks.flaky.enqueue(9).id)
    assert (failed.attempts, failed.errors[0].exception_class) == (3, tasks.OutOfStockError)
    assert "await same.aenqueue()" in dida_client.submit("nested_blocking", 1).outcome().reason


def test_large_arguments_and_results(dida_client):
    result = tasks.same.get_result(tasks.same.enqueue(text := "x" * 2_000_000).id)
    assert (result.args, result.return_value) == ([text], text)


@override_settings(TASKS={"default": {"BACKEND": "dida.django.Backend", "OPTIONS": {"enqueue_on_commit": True}}})
def test_a_large_argument_is_enqueued_on_commit_under_the_id_of_its_result(dida_client):
    text = "x" * 2_000_000
    with TestCase.captureOnCommitCallbacks(execute=True):
        result = tasks.same.enqueue(text)
        assert dida_client.runs().runs == []
    assert tasks.same.get_result(result.id).return_value == text


def test_by_default_a_block_inside_the_transaction_of_a_test_commits(dida_client):
    with transaction.atomic():
        tasks.same.enqueue(1)
        transaction.set_rollback(True)
    with TestCase.captureOnCommitCallbacks(execute=True), transaction.atomic():
        with transaction.atomic():
            tasks.same.enqueue(2)
        assert dida_client.runs().runs == []
    with transaction.atomic():
        result = tasks.same.enqueue(3)
    assert tasks.same.get_result(result.id).return_value == 3
    assert len(dida_client.runs().runs) == 2


def test_a_captured_block_does_not_stand_in_for_the_commit_of_another_database(dida_client):
    with transaction.atomic("other"):
        with TestCase.captureOnCommitCallbacks(execute=True) as callbacks, transaction.atomic():
            tasks.same.enqueue(1)
        transaction.set_rollback(True, "other")
    assert dida_client.runs().runs == []
    assert callbacks == []


def test_django_logs_a_sensitive_tasks_error_without_its_message(dida_client, caplog):
    catalog = dida_client.system.durable.machine.executions.catalog
    list_code(catalog, "another", ["fail"], sensitive=["fail"])
    failed = tasks.fail.get_result(tasks.fail.enqueue("own").id)
    assert "OutOfStockError: no tea" in failed.errors[0].traceback
    assert "OutOfStockError: (hidden)" in caplog.text and "OutOfStockError: no tea" not in caplog.text
