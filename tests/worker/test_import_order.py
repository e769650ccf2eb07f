"""Django's settings are read before the Celery module runs, and DIDA says so where that matters."""

import ctypes
import os
import sys
from importlib import import_module
from unittest.mock import patch

import pytest

from dida.base.adapters import Adapter
from dida.protocols.wire.app import App
from dida.protocols.wire.deployments import bounded_warnings
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.code.integration import Integration
from dida.worker.runner.code.loading import BrokenFile
from tests.support.apps import write

SETS = "import os\nos.environ['MAIL_HOST'] = 'secret'\n"
CURE = "remove django from [app]"


class Framework(Integration):
    """Imports what the real adapters would, since a process can set Django up only once."""

    definition_of = None

    def set_up(self):
        if self.source == "post.settings":
            import_module(self.source)
            return ["post.tasks"]
        return [import_module("post.celery")]

    def with_tasks(self, found):
        return found

    def warnings(self):
        return []


@pytest.fixture
def warnings_of(tmp_path, monkeypatch):
    def load(modules, **settings):
        modules = dict.fromkeys(["__init__", "settings", "tasks", "celery"], "") | modules
        monkeypatch.syspath_prepend(write(tmp_path, {f"post/{name}.py": text for name, text in modules.items()}))
        settings = {"django": "post.settings", "celery": "post.celery:app"} | settings
        code = AppCode(str(tmp_path), App(path=(".",), **settings))
        code.load()
        return [text for text in bounded_warnings(code.warnings()) if CURE in text]

    monkeypatch.setattr(Adapter, "load", lambda self: Framework)
    functions = os.putenv, os.unsetenv
    with patch.dict(os.environ, MAIL_HOST="secret before"):
        yield load
    assert (os.putenv, os.unsetenv) == functions
    for name in [name for name in sys.modules if name.partition(".")[0] == "post"]:
        del sys.modules[name]


@pytest.mark.parametrize("name", ["post.celery:app", "post.celery.app", "post.celery", "post"])
@pytest.mark.parametrize(
    "modules",
    [
        {"celery": SETS},
        {"celery": "import os\ndel os.environ['MAIL_HOST']"},
        {"celery": "import os\nos.environ.update({f'MAIL_HOST_{n}': 'secret' for n in range(300)})"},
        {"celery": "import post.env", "env": SETS},
        {"celery": SETS, "tasks": "import post.celery"},
    ],
)
def test_a_late_variable_is_named_without_its_value(warnings_of, modules, name):
    [text] = warnings_of(modules, celery=name)
    assert "MAIL_HOST" in text
    assert "secret" not in text


@pytest.mark.parametrize(
    ("modules", "settings"),
    [
        ({"celery": "import os\nos.environ['DJANGO_SETTINGS_MODULE'] = 'post.settings'"}, {}),
        ({"celery": SETS, "settings": SETS}, {}),
        ({"celery": SETS, "__init__": "import post.celery"}, {}),
        ({"celery": SETS, "settings": "import post.celery"}, {}),
        ({"__init__": SETS}, {"celery": "post"}),
        ({"tasks": SETS}, {}),
        ({"celery": SETS}, {"django": ""}),
        ({"celery": SETS, "boot": "def setup(): import post.celery"}, {"setup": "post.boot:setup"}),
    ],
)
def test_nothing_is_said_if_the_order_makes_no_difference(warnings_of, modules, settings):
    assert warnings_of(modules, **settings) == []


@pytest.mark.parametrize(
    ("modules", "settings", "has_cure"),
    [
        ({"settings": "import absent"}, {}, True),
        ({"settings": "import absent"}, {"celery": "post"}, True),
        ({"settings": "import os\nos.environ['ABSENT']"}, {}, True),
        ({"tasks": "import absent"}, {}, True),
        ({"settings": "import absent"}, {"celery": ""}, False),
        ({"settings": "import absent", "__init__": "import post.celery"}, {}, False),
        ({"settings": "def f(:"}, {}, False),
        ({"celery": "import absent"}, {}, False),
        ({"celery": "import absent", "tasks": "import post.celery"}, {}, False),
    ],
)
def test_an_import_error_names_the_cure_if_the_celery_module_has_yet_to_run(warnings_of, modules, settings, has_cure):
    with pytest.raises(BrokenFile) as raised:
        warnings_of(modules, **settings)
    assert (CURE in str(raised.value)) == has_cure


def test_a_watched_variable_still_reaches_c_libraries(warnings_of):
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_char_p
    warnings_of({"celery": SETS})
    assert getenv(b"MAIL_HOST") == b"secret"
