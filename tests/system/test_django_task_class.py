"""A project's own class of tasks takes part in running them, as it does on Django's backends."""

import pytest

from tests.support.apps import write
from tests.system.support.django import python

SETTINGS = """
from importlib.util import find_spec

INSTALLED_APPS = ["shop"] + ([] if find_spec("django.tasks") else ["django_tasks"])
TASKS = {"default": {"BACKEND": "shop.backend.Backend"}}
"""
BACKEND = """
import dida.django
from dida.django.api import DEFAULT

class Audited(DEFAULT.Task):
    def call(self, *args, **kwargs):
        return ["audited", self.priority, super().call(*args, **kwargs)]

class Backend(dida.django.Backend):
    task_class = Audited
"""
TASKS = """
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

@task
def double(number):
    return 2 * number

@task(takes_context=True)
async def triple(context, number):
    return 3 * number * context.attempt
"""
CHECK = """
import django, dida.testing
django.setup()
from shop.tasks import double, triple

with dida.testing.local_client() as client:
    for task, value in ((double, 4), (triple, 6)):
        result = task.using(priority=5).enqueue(number=2)
        client.find(result.id).value()
        result.refresh()
        assert result.return_value == ["audited", 5, value], result.return_value
"""


@pytest.mark.essential
def test_an_override_of_call_runs_around_the_function(tmp_path):
    files = {"mysite/settings.py": SETTINGS, "shop/__init__.py": "", "shop/backend.py": BACKEND, "shop/tasks.py": TASKS}
    write(tmp_path, {**files, "dida.toml": '[app]\ndjango = "mysite.settings"'})
    status, output = python(tmp_path, {}, "-c", CHECK)
    assert status == 0, output
