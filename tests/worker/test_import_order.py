"""A Django project's Celery module runs before the settings are read, as under `celery -A`."""

import subprocess
import sys

import pytest

from tests.support.apps import write

pytestmark = pytest.mark.system

LOAD = """
import sys
from dida.protocols.wire.app import App
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.code.loading import BrokenFile
try:
    AppCode(".", App(path=(".",), django="post.settings", celery="post.celery:app", setup=sys.argv[1])).load()
except BrokenFile as problem:
    print(problem)
else:
    from django.conf import settings
    print(settings.SETTINGS_MODULE, settings.MAIL_HOST)
"""
SETTINGS = """
import os
INSTALLED_APPS = ["django.contrib.contenttypes"]
MAIL_HOST = os.environ.get("MAIL_HOST", "unset")
"""
SETS = "os.environ['MAIL_HOST'] = 'secret'"
CHOOSES = "os.environ['DJANGO_SETTINGS_MODULE'] = 'post.other'"


@pytest.mark.parametrize(
    ("celery", "setup", "expected"),
    [
        (SETS, "", "post.settings secret"),
        (CHOOSES, "", "post.settings unset"),
        ("import django.contrib.contenttypes.models", "", "post.settings unset"),
        (f"{CHOOSES}; django.setup()", "", "loads the settings post.other, but django names post.settings"),
        (SETS, "django:setup", "changes MAIL_HOST after setup has loaded the settings"),
        ("", "django:setup", "post.settings unset"),
    ],
)
def test_the_settings_are_right_or_the_application_is_refused(tmp_path, celery, setup, expected):
    module = f"import os, celery, django\n{celery}\napp = celery.Celery()"
    files = {"__init__": "", "settings": SETTINGS, "other": SETTINGS, "celery": module}
    write(tmp_path, {f"post/{name}.py": text for name, text in files.items()})
    loaded = subprocess.run(
        [sys.executable, "-c", LOAD, setup], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert expected in loaded.stdout
    assert "secret" in expected or "secret" not in loaded.stdout
