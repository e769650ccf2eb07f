"""A Celery application whose tasks raise."""

import pytest

from tests.celery.support.one_ending import open_shop


@pytest.fixture
def shop():
    with open_shop() as opened:
        yield opened
