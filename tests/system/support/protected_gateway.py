"""A real system whose gateway needs a token."""

from __future__ import annotations

import json
import ssl
import subprocess
import sys
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from dida.base.permissions import USER_ROLES
from dida.protocols.security import tokens
from tools.harness.nodes import environment, free_port


class System:
    """The system, and a token of each permission."""

    def __init__(self, folder: Path, *flags: str) -> None:
        self.folder = folder
        self._flags = flags
        self.file = folder / "tokens"
        self.admin, self.runner, self.viewer = (tokens.new(self.file, each, str(each)) for each in USER_ROLES)
        self._ports = str(free_port())
        self.start()

    def start(self, check: bool = True) -> None:
        self.dida("up", "--tls", "--detach", "--storage-nodes", "1", "--ports", self._ports, *self._flags, check=check)
        self.gateway = json.loads((self.folder / ".dida/system.json").read_text())["http"].removeprefix("https://")

    def dida(self, *words: str, check: bool = True) -> str:
        command, given = [sys.executable, "-m", "dida.cli.main", *words], environment({"DIDA_TOKENS": str(self.file)})
        done = subprocess.run(command, cwd=self.folder, env=given, capture_output=True, text=True)
        assert done.returncode == 0 or not check, done.stdout + done.stderr
        return done.stdout

    def nodes(self) -> dict[str, dict[str, Any]]:
        return {node["id"]: node for node in json.loads(self.dida("status", "-o", "json"))["nodes"]}

    def connect(self, at: str = "") -> closing[HTTPSConnection]:
        context = ssl.create_default_context(cafile=str(self.folder / ".dida/tls/ca.pem"))
        return closing(HTTPSConnection(at or self.gateway, timeout=20, context=context))

    def ask(self, line: str, token: str = "", body: object = None, at: str = "", key: str = "") -> tuple[int, str]:
        """Return status and body of the response to `METHOD PATH`."""
        headers = {"Content-Type": "application/json"}
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        headers |= {"Idempotency-Key": key} if key else {}
        method, path = line.split()
        with self.connect(at) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
