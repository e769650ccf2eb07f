"""Finds outboxes that no relay reads, in the other schemas of a PostgreSQL database.

With a schema for each tenant, the search path may lead a sender to a copy of the table. An outbox whose schema has an
identity row is not stray: a relay of another application, or of another alias, has written that row.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from dida.sql.database import Database
from dida.sql.schema import IDENTITY_KEY, OUTBOX, RECEIPTS

PAGE_SCHEMAS = 100
SEARCH_INTERVAL = 60.0
"""The seconds between two searches by a relay."""
NOT_READ = (
    "no relay reads the outbox in the schema {}, so its tasks are never sent: keep DIDA's tables in the default"
    " schema alone (SHARED_APPS with django-tenants), move unsent rows there, and drop the copies"
)

_OTHER_SCHEMAS = (
    "SELECT quote_ident(nspname) FROM pg_namespace"
    f" JOIN pg_class outbox ON outbox.relnamespace = pg_namespace.oid AND outbox.relname = '{OUTBOX}'"
    f" JOIN pg_class receipts ON receipts.relnamespace = pg_namespace.oid AND receipts.relname = '{RECEIPTS}'"
    " WHERE outbox.relkind = 'r' AND NOT pg_table_is_visible(outbox.oid)"
    " AND has_schema_privilege(pg_namespace.oid, 'USAGE')"
    " AND has_table_privilege(outbox.oid, 'SELECT') AND has_table_privilege(receipts.oid, 'SELECT') ORDER BY 1"
)


class StrayOutbox(NamedTuple):
    """An outbox table that no relay reads. `schema` is already quoted for SQL."""

    schema: str
    has_unsent_rows: bool


def stray_outboxes(db: Database) -> Iterator[list[StrayOutbox]]:
    """Yield batches of the outboxes that no relay reads. Raises the ORM's errors.

    This finds them only on PostgreSQL, and only where the connection's role may read DIDA's tables. Each batch takes
    one query. There may be thousands of schemas to check, one for each tenant.
    """
    schemas = [schema for (schema,) in db.rows(_OTHER_SCHEMAS)] if db.vendor == "postgresql" else []
    for start in range(0, len(schemas), PAGE_SCHEMAS):
        queries = [
            f"SELECT {index}, EXISTS (SELECT 1 FROM {schema}.{OUTBOX} WHERE sent_at IS NULL)"
            f" WHERE NOT EXISTS (SELECT 1 FROM {schema}.{RECEIPTS} WHERE step_key = :key)"
            for index, schema in enumerate(schemas[start : start + PAGE_SCHEMAS], start)
        ]
        rows = db.rows(" UNION ALL ".join(queries), key=IDENTITY_KEY)
        yield [StrayOutbox(schemas[index], has_unsent_rows) for index, has_unsent_rows in rows]


class StrayRowSearch:
    """Periodically searches for unsent rows in outboxes that no relay reads.

    It checks one batch of schemas at a time, so that the relay can send rows in between.
    """

    def __init__(self, db: Database) -> None:
        self.problem = ""
        """The message about unsent stray rows that the last search has found, or an empty string."""
        self._db = db
        self._pages: Iterator[list[StrayOutbox]] | None = None
        self._due = 0.0

    def advance(self, now: float) -> None:
        """Check the next batch of schemas, if a search is under way or due at `now`. Raises the ORM's errors."""
        if self._pages is None and 0 < self._due - now <= SEARCH_INTERVAL:
            return
        pages = self._pages or stray_outboxes(self._db)
        self._pages = None
        self._due = now + SEARCH_INTERVAL
        page = next(pages, None)
        if page is None:
            self.problem = ""
        elif schemas := [each.schema for each in page if each.has_unsent_rows]:
            self.problem = NOT_READ.format(schemas[0])
        else:
            self._pages = pages
