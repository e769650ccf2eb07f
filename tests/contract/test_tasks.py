"""Native, Celery and Django tasks keep one contract. Its table is in `tests/support/three_kinds/situations.py`."""

import shutil
import subprocess
import sys

import pytest

from tests.support.apps import System
from tools.harness.nodes import ROOT, environment


@pytest.mark.essential
def test_every_kind_of_task_keeps_the_contract(tmp_path):
    shutil.copytree(ROOT / "tests/support/three_kinds", tmp_path, dirs_exist_ok=True)
    main = "import django, pytest, sys; django.setup(); sys.exit(pytest.main())"
    command = [sys.executable, "-c", main, "-q", "--tb=short", "--disable-plugin-autoload", "situations.py"]
    with System(tmp_path) as system:
        system.worker("--app", "dida.toml")
        variables = environment({"DIDA_URL": system.url, "DJANGO_SETTINGS_MODULE": "settings"})
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
