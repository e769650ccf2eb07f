"""Follows a page that starts a system and a web server, as its reader would."""

import os
import re
import signal
import subprocess

from attrs import evolve

from tests.support.manual import _BLOCK, Block, commands_of, connected
from tools.harness.nodes import free_port, until

ONLY_LOOKS = re.compile(r"(dida (show|get|operators|tasks)|cat) .*|dida (operators|tasks)|curl -s localhost\S+")


def all_blocks(page):
    return [Block(match[1] or "", match[2], match[3]) for match in _BLOCK.finditer(page.read_text())]


class Reader:
    """A reader is slower than the system, so a block whose commands only look is repeated until it matches."""

    def __init__(self, place):
        self.place, self._server = place, None
        place.ports["2000"] = free_port()  # any node's address is enough, and the gateway's port can be chosen
        place.ports["8000"] = free_port()
        self._options = f"--ports {free_port()} --http {place.ports['2000']}"

    def follow(self, block):
        if block.language == "sh" and re.search("uvicorn|runserver", block.text):
            self._serve(block.text.replace("8000", str(self.place.ports["8000"])))
        elif block.language == "sh":
            self.place.shell(block.text.replace("dida up", f"dida up {self._options}"))
        elif block.language == "console":
            self._compare(*commands_of(block.text))
        else:
            self.place.run(block)

    def _compare(self, commands, expected):
        def matches():
            try:
                self.place.compare(expected, self.place.shell(f"set +e\n{commands}\ntrue"))
            except AssertionError as problem:
                problems.append(problem)
                return False
            return True

        problems = []
        try:
            until("it matches", matches, 60 if all(map(ONLY_LOOKS.fullmatch, commands.splitlines())) else 0)
        except AssertionError:
            raise problems[-1] from None

    def _serve(self, command):
        with (self.place.folder / ".server.log").open("wb") as log:
            self._server = subprocess.Popen(
                ["bash", "-c", command],
                cwd=self.place.folder,
                env=self.place.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        with connected(self.place.ports["8000"]):
            pass

    def enter(self, folder):
        self.place = evolve(self.place, folder=self.place.folder / folder)

    def __enter__(self):
        return self

    def __exit__(self, *problem):
        if self._server is not None:
            os.killpg(self._server.pid, signal.SIGKILL)
            self._server.wait()
        if (self.place.folder / ".dida" / "system.json").exists():
            self.place.shell("dida down")
