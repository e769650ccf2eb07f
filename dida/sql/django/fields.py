"""Text columns that behave alike on every database. Django's `db_collation` cannot depend on the vendor."""

from __future__ import annotations

from typing import Any

from django.db import models

from dida.sql.schema import MYSQL_COLLATION


class KeyField(models.CharField):  # type: ignore[misc]
    """A `CharField` that is case-sensitive even on MySQL, whose default collations ignore case."""

    def db_type(self, connection: Any) -> str:
        if connection.vendor == "postgresql":  # for "varchar", Django would add a second index for LIKE
            return f"character varying({self.max_length})"
        return _with_collation(super().db_type(connection), connection)


class LongTextField(models.TextField):  # type: ignore[misc]
    """Unicode text of any length."""

    def db_type(self, connection: Any) -> str:
        return _with_collation(super().db_type(connection), connection)


def _with_collation(column_type: str, connection: Any) -> str:
    return f"{column_type} COLLATE {MYSQL_COLLATION}" if connection.vendor == "mysql" else column_type
