"""The tables for SQLAlchemy and Alembic. Only SQLAlchemy's own types are used, so migrations do not import DIDA."""

from __future__ import annotations

from sqlalchemy import BLANK_SCHEMA, BigInteger, Column, Double, Index, Integer, MetaData, String, Table, Text
from sqlalchemy.dialects.mysql import LONGTEXT

from dida.sql.schema import MAX_KEY_LENGTH, MYSQL_COLLATION, OUTBOX, RECEIPTS

_KEY = String(MAX_KEY_LENGTH).with_variant(String(MAX_KEY_LENGTH, collation=MYSQL_COLLATION), "mysql", "mariadb")
_LONG_TEXT = Text().with_variant(LONGTEXT(collation=MYSQL_COLLATION), "mysql", "mariadb")


def tables(metadata: MetaData) -> tuple[Table, Table]:
    """Add the outbox and receipts tables to the application's metadata, and return them.

    They belong to the connection's default schema, even if the metadata has another one.
    """
    if not isinstance(metadata, MetaData):
        raise TypeError(f"dida.sql.tables takes a MetaData, such as Base.metadata, not {metadata!r}")
    if OUTBOX not in metadata.tables:
        Table(
            OUTBOX,
            metadata,
            Column("id", BigInteger().with_variant(Integer(), "sqlite"), primary_key=True),
            Column("request_key", _KEY, nullable=False),
            Column("run_id", _KEY, nullable=False),
            Column("operator", _LONG_TEXT, nullable=False),
            Column("request", _LONG_TEXT, nullable=False),
            Column("created_at", Double, nullable=False),
            Column("start_at", Double),
            Column("sent_at", Double),
            Column("error", _LONG_TEXT),
            Column("attempts", Integer, nullable=False),
            Column("retry_at", Double, nullable=False, server_default="0"),
            Index("dida_outbox_sent", "sent_at", "retry_at", "id"),
            Index("dida_outbox_run", "run_id"),
            schema=BLANK_SCHEMA,
            sqlite_autoincrement=True,  # a relay must not mistake a new row for a deleted one
        )
    if RECEIPTS not in metadata.tables:
        Table(
            RECEIPTS,
            metadata,
            Column("step_key", _KEY, primary_key=True),
            Column("run_id", _KEY),
            Column("digest", _KEY),
            Column("result", _LONG_TEXT),
            Column("fence", _LONG_TEXT),
            Column("created_at", Double),
            Column("expires_at", Double),
            Index("dida_receipts_created", "created_at"),
            schema=BLANK_SCHEMA,
        )
    return metadata.tables[OUTBOX], metadata.tables[RECEIPTS]
