"""The test client knows tasks by name, so it must not take them from the application of another test."""

import pytest
from celery import Celery, _state


@pytest.fixture(autouse=True)
def _applications_are_closed():
    before = set(_state._get_active_apps())
    yield
    for app in set(_state._get_active_apps()) - before:
        app.close()


@pytest.fixture(autouse=True)
def _own_application_is_current(request, monkeypatch):
    """Every application has Celery's built-in tasks, including those that system tests leave behind."""
    if "app" in request.fixturenames and isinstance(app := request.getfixturevalue("app"), Celery):
        monkeypatch.setattr(_state._tls, "current_app", app)
