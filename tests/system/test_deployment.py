"""The systemd units of the guide work as written, on Linux and without its calls."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tools.harness.nodes import ROOT, TWISTD, environment

pytestmark = pytest.mark.system

GUIDE = (ROOT / "docs" / "daemons" / "start-by-hand.md").read_text().partition("## Run nodes under systemd")[2]
POSIX_ONLY = {"PYTHONPATH": os.pathsep.join([str(ROOT / "tests" / "support" / "posix_only"), str(ROOT)])}
HOSTS = {"anna": "10.9.0.1", "ben": "10.9.0.2", "cara": "10.9.0.3"}
ISOLATED = """
class Isolated:
    isolation = "process"

    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        self.storage.write(input, "stored")
        return ""
"""


def on_private_network(script, directory, more=None):
    """Run a shell script with its own network, host names and processes, which end with it; return its output."""
    unshare = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
    if not (shutil.which("unshare") and shutil.which("ip")) or subprocess.run([*unshare, "true"]).returncode:
        pytest.skip("needs Linux namespaces and iproute2")
    names = HOSTS | {"localhost": "127.0.0.1", "debian": "127.0.1.1"}
    (directory / "hosts").write_text("".join(f"{address} {name}\n" for name, address in names.items()))
    lines = ["mount --bind hosts /etc/hosts", "ip link set lo up", *(f"ip addr add {a} dev lo" for a in HOSTS.values())]
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    done = subprocess.run(
        [*unshare, "sh", "-ec", "\n".join([*lines, script])],
        cwd=directory,
        env=environment({"PATH": path, **(more or {})}),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.release
@pytest.mark.parametrize("more", [{}, POSIX_ONLY], ids=["linux", "posix"])
def test_the_systemd_units(more, tmp_path):
    """Off loopback they form a system that runs an isolated operator, and has its write after a restart."""
    (tmp_path / "operators").mkdir()
    (tmp_path / "operators" / "isolated.py").write_text(ISOLATED)
    guide = GUIDE.replace("/var/lib/dida", str(tmp_path))
    (members,) = re.findall(r'^Environment="MEMBERS=(.*)"$', guide, re.MULTILINE)
    storage, worker, scheduler = re.findall(r"^ExecStart=/opt/dida/bin/(.*)$", guide, re.MULTILINE)
    units = [storage.replace("%i", str(number)).replace("%H", host) for number, host in enumerate(HOSTS, 1)]
    start = "".join(f'{unit} & pids="$pids $!"\n' for unit in [*units, worker.replace("%H", "ben"), scheduler])
    certificates = "\n".join(re.findall(r"^    (dida ca .*)$", guide, re.MULTILINE))
    script = f"""
        {certificates}
        MEMBERS="{members}"
        ask() {{
            for try in $(seq 20); do
                dida --tls tls/alice.pem "$@" --url anna:2000 && return
                sleep 0.5
            done
            false
        }}
        {start}
        ask run key Isolated
        kill $pids; wait
        {start}
        echo "found $(ask get key)"
    """
    output = on_private_network(script, tmp_path, more)
    assert "found stored" in output and "Traceback" not in output, output


@pytest.mark.parametrize(("host", "warned"), [("debian", True), ("localhost", False), ("127.0.1.1", False)])
def test_a_host_name_on_loopback(host, warned, tmp_path):
    """Debian maps the machine's own name to 127.0.1.1, which no other machine can reach."""
    output = on_private_network(f"twistd dida-storage --id s1 --replica 1 --url http://{host}:5001", tmp_path)
    assert ("resolves to 127.0.1.1" in output) == warned


@pytest.mark.release
@pytest.mark.parametrize("sandbox", ["landlock", "bwrap"])
def test_sandboxes_need_linux(sandbox, port):
    """Elsewhere the worker refuses to start, in one line."""
    words = ["-n", "dida-worker", "--id", "w1", "--url", f"localhost:{port}", "--operator-sandbox", sandbox]
    done = subprocess.run([*TWISTD, *words], env=environment(POSIX_ONLY), capture_output=True, text=True, timeout=120)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and "needs Linux" in line


def test_adoption_without_linux_calls():
    """A PCS can identify, signal and watch a process that is not its child."""
    program = """
import sys
from twisted.internet import reactor
from dida.machine.pcs.processes import AdoptedProcess, start_time
pid = int(sys.argv[1])
assert start_time(pid) == start_time(pid) != ""
AdoptedProcess(reactor, pid, lambda how: reactor.stop()).signal("KILL")
reactor.run()
"""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        command = [sys.executable, "-c", program, str(other.pid)]
        subprocess.run(command, env=environment(POSIX_ONLY), check=True, timeout=120)
        assert other.poll() == -9
