"""Three hosts with certificates, set up by the commands of the guide alone; a fourth one has none."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tools.harness.hosts import Hosts, Unmakeable
from tools.harness.nodes import ROOT, TWISTD, environment, until

pytestmark = [pytest.mark.system, pytest.mark.long]
GUIDE = ROOT / "docs" / "daemons" / "tls.md"
NAMES = ("anna", "ben", "carla")
SCAN = """
import socket, sys
for port in map(int, sys.argv[2:]):
    with socket.create_connection((sys.argv[1], port), 5) as found:
        found.sendall(b"status\\r\\n")
        print(port, found.recv(1000).decode().strip())
"""


def commands(hosts: Hosts, heading: str) -> list[str]:
    """The lines of a part of the guide, with addresses in place of the machines' names."""
    part = re.search(rf"^## {heading}\n(.*?)^## ", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    assert part is not None
    text = part[1]
    for number, name in enumerate(NAMES, 1):
        text = re.sub(rf"(--host |--url |//){name}\b", lambda found, n=number: found[1] + hosts.address(n), text)
    return [line.strip() for line in text.splitlines() if line.startswith("    ")]


def test_three_hosts(tmp_path: Path) -> None:
    """The baseline runs; every port that another host reaches refuses who has no certificate."""
    try:
        hosts = Hosts(4, 0)
    except Unmakeable as problem:
        pytest.skip(f"network namespaces can't be made here: {problem}")
    started: list[subprocess.Popen[bytes]] = []
    dida = [sys.executable, "-m", "dida.cli.main"]

    def on(number: int, *words: str) -> list[str]:
        return ["ip", "netns", "exec", hosts.name(number), *words]

    def run(number: int, *words: str) -> str:
        done = subprocess.run(on(number, *words), cwd=tmp_path, env=environment(), capture_output=True, text=True)
        return done.stdout + done.stderr

    try:
        lines = commands(hosts, "Three machines")
        nodes = [line for line in lines if re.match(r"(storage|worker|scheduler) ", line)]
        assert len(nodes) == 7
        baseline = (ROOT / "pmscripts" / "baseline").read_text()
        (tmp_path / "script").write_text("\n".join(nodes) + baseline[baseline.index("\npopulate") :])
        for line in lines:
            words = shlex.split(line.partition(" < ")[0])
            if words[0] == "dida":
                done = subprocess.run([*dida, *words[1:]], cwd=tmp_path, env=environment(), capture_output=True)
                assert done.returncode == 0, done.stderr
                if words[1] == "token":
                    token = done.stdout.decode().strip()
            elif words[0] == "twistd":
                number = next((n for n, name in enumerate(NAMES, 1) if name in words), 1)
                script = tmp_path / "script" if " < " in line else Path("/dev/null")
                folders = ["--operators", str(ROOT / "operators")]
                folders += ["--files", str(ROOT / "pmscripts")] if " < " in line else ["--logs", f"logs{number}"]
                with script.open("rb") as source, (tmp_path / f"output{len(started)}").open("wb") as printed:
                    started.append(
                        subprocess.Popen(
                            on(number, *TWISTD, *words[1:], *folders),
                            cwd=tmp_path,
                            env=environment(),
                            stdin=source,
                            stdout=printed,
                            stderr=subprocess.STDOUT,
                        )
                    )
        output = tmp_path / f"output{len(started) - 1}"
        until("it is played", lambda: "\nplayed " in output.read_text() or started[-1].poll() is not None, 60)
        assert "3 runs: 3 done" in output.read_text()
        scheduler = f"{hosts.address(1)}:2000"

        def typed(line: str) -> str:
            return run(3, "sh", "-c", line.replace("dida ", f"{shlex.join(dida)} ").replace("…", token) + "; echo $?")

        issue, *shown = commands(hosts, "People and programs")
        for line in (issue, *shown, *commands(hosts, "Renew certificates")):
            assert (said := typed(line)).endswith("\n0\n") and (line not in shown or "w2" in said), said
        typed("dida token revoke ci")
        assert "unknown token" in typed(shown[-1])

        assert "tls-required" in run(4, *dida, "status", "--url", scheduler)
        assert "forbidden" in run(4, *dida, "--tls", "tls/ca.pem", "status", "--url", scheduler)
        seen = 0
        for number in (1, 2, 3):
            listening = run(number, "ss", "-Htln").splitlines()
            found = [line.split()[3].rpartition(":") for line in listening]
            ports = [port for host, _, port in found if not host.startswith(("127.", "[::1]"))]
            replies = run(4, sys.executable, "-c", SCAN, hosts.address(number), *ports).splitlines()
            assert [reply.split(" ")[0] for reply in replies] == ports
            assert all(" error tls-required " in reply for reply in replies), replies
            seen += len(ports)
        assert seen == 10
    finally:
        for process in reversed(started):
            process.terminate()
            process.wait(30)
        hosts.end()
