"""Reads the manual's code blocks, and runs them as a reader would."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from attrs import field, frozen

from tools.harness.netcat import Netcat
from tools.harness.nodes import environment, free_port, until

_BLOCK = re.compile(r"(?:^`([^`\n]+)`:?\n\n?)?^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_DYNAMIC = re.compile(r'\br\d+-[A-Za-z0-9]{6,}\b|\b\d+:[0-9a-z]{10,13}\b|\{(?:"\d+:[0-9a-z]{10,13}!?":\d+,?)*\}')
"""Runs, components, and timestamps."""
_PORTS = re.compile(r"""(localhost(?:[: ]|", ))(\d{4,5})\b""")
FORKING = """
forked() { python -m tools.harness.forked "$@"; }
dida() { if [[ $1 =~ ^(up|play)$ ]]; then forked dida "$@"; else command dida "$@"; fi; }
twistd() { if [[ ${2-} = puppetmaster ]]; then forked twistd "$@"; else command twistd "$@"; fi; }
"""


@frozen
class Block:
    """A block of a document; `name` is the file that it is said to be."""

    name: str
    language: str
    text: str


def blocks(document: Path, heading: str) -> list[Block]:
    """The blocks under a heading, up to the next heading of that depth."""
    depth = heading.split()[0]
    text = f"\n{document.read_text()}\n".partition(f"\n{heading}\n")[2]
    assert text, f"{document.name} has no heading {heading!r}"
    text = re.split(rf"^{depth} ", text, flags=re.MULTILINE)[0]
    return [Block(match[1] or "", match[2], match[3]) for match in _BLOCK.finditer(text)]


def plain(reply: str) -> str:
    """A reply without what differs from run to run."""
    reply = re.sub(r'"(ms|start|pid|number|view|log)":"?[\d.]+(@[^"]*")?', r'"\1":0', reply)
    reply = re.sub(r"\b\d+(?:\.\d+)? (ms|s)\b", r"0 \1", reply)
    reply = re.sub(r'(?<![\w"])(/[\w.\-]+)+/', "/", reply)
    reply = re.sub(r"^ok \d{3,}$", "ok PID", reply)
    reply = re.sub(r"\bw[12]\b", "w1", reply)
    return re.sub(r" +", " ", _DYNAMIC.sub("ID", reply)).rstrip()


def alike(expected: str, got: str) -> bool:
    """Whether a line is what the document says; `…` stands for anything."""
    pattern = (
        ".*".join(re.escape(plain(part)) for part in expected.split("…"))
        if "…" in expected
        else re.escape(plain(expected))
    )
    return re.fullmatch(pattern, plain(got)) is not None


@frozen
class Place:
    """Where examples are run: a folder, and free ports in place of those that the documents name."""

    folder: Path
    ports: dict[str, int] = field(factory=dict)
    ids: dict[str, str] = field(factory=dict)
    """Runs, components and timestamps of the documents to those of here."""
    forking: bool = True
    """Whether the nodes that a puppetmaster starts are forked, which is faster."""
    variables: dict[str, str] = field(factory=dict)
    """Changes to the environment of its commands."""

    @property
    def environment(self) -> dict[str, str]:
        """That of its commands."""
        path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        return environment({"PATH": path, **self.variables})

    def here(self, text: str) -> str:
        """The text with the ports of this place."""

        def port(match: re.Match[str]) -> str:
            return f"{match[1]}{self.ports.setdefault(match[2], free_port())}"

        return _PORTS.sub(port, text)

    def there(self, text: str) -> str:
        """The text with the ports of the documents."""
        for said, port in self.ports.items():
            text = re.sub(rf"\b{port}\b", said, text)
        return text

    def shell(self, script: str, seconds: float = 120.0) -> str:
        """What shell commands print; they must end well."""
        process = subprocess.Popen(
            ["bash", "-eu", "-c", FORKING * self.forking + self.here(script)],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            output, _ = process.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.stdout.close()
            process.wait()
            raise
        text = self.there(output.decode())
        assert process.returncode == 0, text
        return text

    def session(self, text: str) -> None:
        """Type what is behind `> `, and compare what comes."""
        first, *lines = text.splitlines()
        match = re.fullmatch(r"\$ (?:nc|telnet) localhost (\d+)", self.here(first))
        assert match is not None, first
        with connected(int(match[1])) as netcat:
            for line in lines:
                if line.startswith("> "):
                    typed = self.here(line.removeprefix("> ").replace("⌫", "\x7f"))
                    netcat.send(
                        _DYNAMIC.sub(
                            lambda found: self.ids.get(found[0], found[0]) if found[0] != "{}" else "{}", typed
                        )
                    )
                else:
                    got = self.there(netcat.line())
                    assert alike(line, got), f"the document says: {line}\nthe node says:     {got}"
                    if "…" not in line:
                        self.ids.update(zip(_DYNAMIC.findall(line), _DYNAMIC.findall(got), strict=True))

    def compare(self, expected: str, got: str) -> None:
        """Compare what commands printed; nodes may become ready, and runs end, in another order."""

        def ordered(text: str) -> list[str]:
            lines = text.strip().splitlines()
            free = [line for line in lines if line.startswith(("ready", "run "))]
            return [line for line in lines if line not in free] + sorted(free, key=lambda line: plain(line))

        got = re.sub(r" +the PCS at localhost:10000 serves another puppetmaster\n", "", got)  # that of a parallel test
        said, came = ordered(expected), ordered(got)
        assert len(said) == len(came), got
        for one, other in zip(said, came, strict=True):
            assert alike(one, other), f"the document says: {one}\nit printed:        {other}"

    def run(self, block: Block) -> None:
        """Do what a block shows."""
        if block.text.startswith(("$ nc ", "$ telnet ")):
            self.session(block.text)
        elif block.name:
            path = self.folder / block.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(self.here(block.text))
        elif block.language == "console":
            commands, output = commands_of(block.text)
            self.compare(output, self.shell(commands))

    def end(self) -> None:
        """End the nodes that commands have put into the background here."""
        for file in self.folder.glob("*.pid"):
            os.kill(int(file.read_text()), signal.SIGTERM)


def connected(port: int) -> Netcat:
    """A connection, as soon as there is somebody; a node that was just started takes a moment."""

    def connect() -> Netcat | None:
        try:
            return Netcat(port)
        except ConnectionRefusedError:
            return None

    netcat = until("somebody listens", connect)
    assert netcat is not None
    return netcat


def commands_of(text: str) -> tuple[str, str]:
    """The commands of a console block (with the lines that continue them), and what they print."""
    commands, output, more = [], [], False
    for line in text.splitlines():
        if line.startswith("$ ") or more:
            commands.append(line.removeprefix("$ "))
            more = line.endswith("\\")
        else:
            output.append(line)
    return "\n".join(commands), "\n".join(output)
