"""No application outlives its test. The test client knows tasks by name, and could run those of one that is left."""

import pytest
from celery import _state


@pytest.fixture(autouse=True)
def _applications_are_closed():
    before = set(_state._get_active_apps())
    yield
    for app in set(_state._get_active_apps()) - before:
        app.close()
