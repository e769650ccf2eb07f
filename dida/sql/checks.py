"""The checks that `dida check` runs on the application's databases."""

from __future__ import annotations

from concurrent.futures import Future, wait
from threading import Thread

from dida.errors import UserError
from dida.sql import registry
from dida.sql.database import Database
from dida.sql.errors import Failure
from dida.sql.schema import OUTBOX, RECEIPTS
from dida.sql.stray_outboxes import NOT_READ, stray_outboxes

TIMEOUT = 5.0
"""Seconds for all the databases to answer."""


def check_databases(timeout: float = TIMEOUT) -> list[str]:
    """Check that each registered database has DIDA's tables, and raise UserError if one lacks them.

    Return a list of warnings, which include the databases that could not be queried.
    """
    answers: dict[Database, Future[list[str]]] = {database: Future() for database in registry.databases()}
    for database, answer in answers.items():
        Thread(target=_read_tables, args=(database, answer), daemon=True).start()
    wait(answers.values(), timeout)
    warnings: list[str] = []
    for database, answer in answers.items():
        warnings += (f"database {database.name}: {text}" for text in database.warnings())
        unchecked = f"database {database.name}: could not look for DIDA's tables"
        if not answer.done():
            warnings.append(f"{unchecked}: there was no answer in {timeout:g} s")
        elif error := answer.exception():
            if isinstance(error, UserError) or database.failure(error) is Failure.MISSING_TABLE:
                raise UserError(f"database {database.name}: {database.explain(error)}")
            if str(error) not in database.warnings():
                warnings.append(f"{unchecked}: {database.explain(error)}")
        else:
            warnings += (f"database {database.name}: {text}" for text in answer.result())
    return warnings


def _read_tables(database: Database, answer: Future[list[str]]) -> None:
    try:
        try:
            database.rows(f"SELECT 1 FROM {OUTBOX}, {RECEIPTS} WHERE 1 = 0")
            stray = next(filter(None, stray_outboxes(database)), [])
        finally:
            database.release()
    except Exception as error:  # noqa: BLE001 - the waiting thread reports it
        answer.set_exception(error)
    else:
        answer.set_result([NOT_READ.format(each.schema) for each in stray[:1]])
