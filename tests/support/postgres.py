"""A PostgreSQL server of a test's own, on the loopback interface."""

import pytest

from tools.harness.databases import NotInstalled, PostgreSQL


class Postgres(PostgreSQL):
    """Skips the test if PostgreSQL is not installed."""

    def __enter__(self):
        try:
            return super().__enter__()
        except NotInstalled as problem:
            pytest.skip(str(problem))
