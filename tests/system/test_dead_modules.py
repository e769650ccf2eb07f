"""A broken module that only DIDA's discovery imports does not stop a Django project."""

import subprocess

import pytest

from tests.system.support.up import DIDA
from tools.harness.nodes import environment

FILES = {
    "dida.toml": '[app]\ndjango = "settings"\n',
    "settings.py": 'INSTALLED_APPS = ["shop"]\n',
    "shop/__init__.py": "",
    "shop/tasks/__init__.py": "",
    "shop/tasks/old.py": "import absent\n",
    "shop/tasks/ping.py": "import dida\n\n@dida.task\ndef ping() -> None: ...\n",
}


@pytest.mark.parametrize(
    ("changes", "is_skipped"),
    [
        ({}, True),
        ({"shop/models.py": "import shop.tasks.old\n"}, False),
        ({"shop/tasks/__init__.py": "from . import old\n"}, False),
        ({"dida.toml": FILES["dida.toml"] + 'modules = ["shop.tasks.old"]\n'}, False),
    ],
)
def test_a_broken_module_is_skipped_unless_something_else_imports_it(tmp_path, changes, is_skipped):
    (tmp_path / "shop/tasks").mkdir(parents=True)
    for name, text in (FILES | changes).items():
        (tmp_path / name).write_text(text)
    done = subprocess.run([*DIDA, "check"], cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert "shop/tasks/old.py line 1: ModuleNotFoundError" in done.stdout + done.stderr
    assert (done.returncode == 0) is is_skipped
