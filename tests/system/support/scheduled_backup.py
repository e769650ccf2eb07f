"""A bucket for backups."""

import pytest

from tests.support.buckets import FakeS3


@pytest.fixture
def s3(monkeypatch):
    with FakeS3() as server:
        server.listen()
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        yield server
