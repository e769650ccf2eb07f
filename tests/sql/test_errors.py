"""The errors of each driver are recognized by their shape, since no driver is imported."""

import pytest
import sqlalchemy

from dida.sql.errors import Failure, classify, describe, is_lock_refusal


class InterfaceError(Exception):
    """pg8000 raises this for everything that does not come from the server."""


def psycopg_error(state):
    error = Exception("refused")
    error.sqlstate = state
    return error


def mariadb_error(code):
    """MariaDB's own driver has only the message in `args`."""
    error = Exception("refused")
    error.errno = code
    return error


def pg8000_error(state):
    return Exception({"S": "ERROR", "C": state, "M": "refused", "D": "Key (id)=(secret) already exists."})


@pytest.mark.parametrize(
    ("vendor", "error", "kind"),
    [
        ("postgresql", psycopg_error("25006"), Failure.READ_ONLY),
        ("mysql", Exception(1290, "running with the --read-only option"), Failure.READ_ONLY),
        ("mysql", Exception(1792, "in a READ ONLY transaction"), Failure.READ_ONLY),
        ("mysql", Exception(1836, "running in read-only mode"), Failure.READ_ONLY),
        ("mysql", Exception(2026, "TLS/SSL error: unexpected eof while reading"), Failure.DISCONNECTED),
        ("mysql", Exception(1047, "WSREP has not yet prepared node for application use"), Failure.DISCONNECTED),
        ("mysql", Exception(1226, "has exceeded the 'max_questions' resource"), Failure.DISCONNECTED),
        ("mysql", Exception(3032, "The server is currently in offline mode"), Failure.DISCONNECTED),
        ("mysql", Exception(3101, "Plugin instructed the server to rollback"), Failure.CONFLICT),
        ("mysql", Exception(0, ""), Failure.DISCONNECTED),
        ("mysql", mariadb_error(2013), Failure.DISCONNECTED),
        ("mysql", mariadb_error(1062), Failure.DUPLICATE),
        ("mysql", mariadb_error(1213), Failure.CONFLICT),
        ("mysql", mariadb_error(0), Failure.OTHER),
        ("postgresql", pg8000_error("25006"), Failure.READ_ONLY),
        ("postgresql", pg8000_error("23505"), Failure.DUPLICATE),
        ("postgresql", pg8000_error("40001"), Failure.CONFLICT),
        ("postgresql", pg8000_error("42P01"), Failure.MISSING_TABLE),
        ("postgresql", pg8000_error("57P03"), Failure.DISCONNECTED),
        ("postgresql", pg8000_error("22012"), Failure.OTHER),
        ("postgresql", InterfaceError("network error"), Failure.DISCONNECTED),
        ("postgresql", InterfaceError("connection is closed"), Failure.DISCONNECTED),
        ("postgresql", InterfaceError("Can't create a connection to host db and port 5432"), Failure.DISCONNECTED),
        ("postgresql", InterfaceError("in failed transaction block"), Failure.OTHER),
    ],
)
def test_an_error_has_its_kind(vendor, error, kind):
    assert classify(vendor, error) is kind


def test_an_unknown_code_is_an_outage_only_while_connecting():
    refusal = mariadb_error(1049)  # unknown database
    assert classify("mysql", refusal) is Failure.OTHER

    def connect():
        raise refusal

    with pytest.raises(Exception, match="refused") as raised:
        sqlalchemy.create_engine("sqlite://", creator=connect).connect()
    assert classify("mysql", raised.value) is Failure.DISCONNECTED


def test_the_description_of_a_pg8000_error_has_only_its_message():
    assert describe(pg8000_error("23505")) == "Exception: refused"


@pytest.mark.parametrize("error", [Exception(1205, "Lock wait timeout exceeded"), mariadb_error(1205)])
def test_a_lock_timeout_is_a_refusal_only_if_the_statement_asks_for_it(error):
    assert is_lock_refusal(error, "SELECT 1 FOR UPDATE NOWAIT")
    assert not is_lock_refusal(error, "SELECT 1 FOR UPDATE")
