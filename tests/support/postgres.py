"""A PostgreSQL server of a test's own, on the loopback interface."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tools.harness.nodes import free_port

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)


class Postgres:
    """Its user `postgres` needs no password. PostgreSQL refuses to run as root."""

    def __enter__(self):
        if PROGRAMS is None:
            pytest.skip("it takes Debian's postgresql")
        self.port, self._folder = free_port(), tempfile.mkdtemp(prefix="postgres-")
        self._user = "nobody" if os.getuid() == 0 else None
        if self._user:
            shutil.chown(self._folder, self._user)
        self._run("initdb", "--username=postgres", "--auth=trust", "--no-sync", "--locale=C", "--encoding=UTF8")
        self._control("start")
        return self

    def restart(self):
        """End every connection, and return when the server accepts new ones."""
        self._control("restart")

    def __exit__(self, *problem):
        self._run("pg_ctl", "stop", "--mode=immediate")
        shutil.rmtree(self._folder)

    def _control(self, action):
        options = f"-p {self.port} -h 127.0.0.1 -k {self._folder} -F -N 300"
        self._run("pg_ctl", action, "--mode=fast", "--log", f"{self._folder}/log", "-o", options)

    def _run(self, program, *words):
        command = [PROGRAMS / program, "-D", f"{self._folder}/data", *words]
        done = subprocess.run(command, user=self._user, cwd=self._folder, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stdout + done.stderr
