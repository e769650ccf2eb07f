"""The SQLAlchemy side of `dida.sql`."""
