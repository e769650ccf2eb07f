"""Whichever driver a lasting connection has, a transaction that raw SQL has left open does not outlast the step."""

from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dida.django import databases

IDLE, IN_TRANSACTION, IN_FAILED_TRANSACTION = 0, 2, 3
"""Values of libpq's transaction status."""


@pytest.fixture
def is_closed_by_step(monkeypatch):
    def step(vendor, **driver):
        connection = Mock(vendor=vendor, in_atomic_block=False, connection=SimpleNamespace(**driver))
        connection.Database.Error = ConnectionError
        monkeypatch.setattr(databases, "connections", SimpleNamespace(all=lambda initialized_only: [connection]))
        with contextmanager(databases.in_thread)():
            pass
        return connection.close.called

    for name in ("close_old_connections", "reset_queries"):
        monkeypatch.setattr(databases, name, lambda: None)
    return step


@pytest.mark.parametrize(("status", "is_open"), [(IDLE, False), (IN_TRANSACTION, True), (IN_FAILED_TRANSACTION, True)])
def test_psycopg_tells_by_its_transaction_status(is_closed_by_step, status, is_open):
    assert is_closed_by_step("postgresql", info=SimpleNamespace(transaction_status=status)) == is_open


@pytest.mark.parametrize(("status", "is_open"), [(0b10, False), (0b11, True)])
def test_pymysql_tells_by_one_bit_of_the_servers_status(is_closed_by_step, status, is_open):
    assert is_closed_by_step("mysql", server_status=status) == is_open


@pytest.mark.parametrize("problem", [None, ConnectionError])
def test_mysqlclient_is_rolled_back_and_closed_only_if_that_fails(is_closed_by_step, problem):
    rollback = Mock(side_effect=problem)
    assert is_closed_by_step("mysql", rollback=rollback) == bool(problem)
    rollback.assert_called_once()
