"""Runs Python in the Django test project."""

import subprocess
import sys

from tools.harness.nodes import environment


def python(folder, more, *words):
    more = {**more, "DJANGO_SETTINGS_MODULE": "mysite.settings"}
    done = subprocess.run([sys.executable, *words], cwd=folder, env=environment(more), capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr
