"""DIDA in an environment that has pyOpenSSL but not service_identity, as some applications install it."""

import subprocess
import sys

import pytest

from tests.support.apps import write
from tests.support.installed import install
from tools.harness.nodes import free_port

pytestmark = pytest.mark.release

TASKS = """
import dida
from OpenSSL import SSL

@dida.operator
def method(text: str) -> bool:
    return SSL.TLS_METHOD > 0
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Run a program of such an environment, and return its exit status and its output."""
    environment = install(tmp_path_factory.mktemp("installed"))
    packages = next(environment.glob("lib/python*/site-packages"))
    (packages / "absent.pth").write_text("import sys; sys.modules['service_identity'] = None\n")

    def run(folder, program, *words):
        start = ["-c", "from twisted.scripts.twistd import run; run()"] if program == "twistd" else []
        command = [environment / "bin" / ("python" if start else program), *start, *words]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)
        return done.returncode, done.stdout + done.stderr

    return run


def test_a_system_without_tls_works_and_its_application_has_pyopenssl(run, tmp_path):
    write(tmp_path, {"dida.toml": '[app]\nmodules = ["tasks"]\n[worker]\nthreads = 2', "tasks.py": TASKS})
    assert run(tmp_path, "dida", "check", "dida.toml") == (0, "dida.toml: ok\n")
    small = "--storage-nodes=1", "--worker-nodes=1", f"--ports={free_port()}"
    status, text = run(tmp_path, "dida", "up", "--detach", *small)
    try:
        assert status == 0, text
        assert run(tmp_path, "dida", "run", "x", "method") == (0, "true\n")
        assert run(tmp_path, "dida", "deploy")[0] == 0
    finally:
        run(tmp_path, "dida", "down")
    assert not [log for log in (tmp_path / ".dida" / "logs").glob("*.log") if "Traceback" in log.read_text()]


def test_a_node_can_load_twisteds_plugins_as_it_must_until_they_are_cached():
    code = """if True:
        import sys
        sys.modules["service_identity"] = None
        from twisted.scripts import twistd
        from dida.machine.pcs import launch
        twistd.run = lambda: __import__("twisted.plugins.twisted_core")
        launch.main(["dida-worker"])
    """
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "")


def test_every_module_can_be_the_first_that_needs_twisteds_endpoints(run, tmp_path):
    """Which import comes first depends on the command, or on the user's program."""
    code = """if True:
        import importlib, os, sys
        import twisted.internet.interfaces, twisted.internet.protocol, dida.protocols.wire.messages
        for name in sys.argv[1:]:
            if os.fork() == 0:
                importlib.import_module(name)
                os._exit(0)
            assert os.wait()[1] == 0, name
    """
    roles = ("storage", "worker", "scheduler", "pcs", "http", "puppetmaster")
    names = [f"dida.services.{role}" for role in roles]
    names += [
        "dida.client.system_client",
        "dida.protocols.line_client",
        "dida.machine.pcs.processes",
        "dida.machine.pcs.gateway_link",
    ]
    names += ["dida.worker.runner.engine.child", "dida.worker.runner.shared", "dida.testing"]
    assert run(tmp_path, "python", "-c", code, *names) == (0, "")


@pytest.mark.parametrize(
    "command",
    [
        "dida up --tls",
        "dida ca init",
        "twistd -n dida-storage --id s1 --replica 1 --url localhost:{port} --tls .",
        "twistd -n puppetmaster --tls .",
    ],
)
def test_tls_says_in_one_line_what_to_install(run, tmp_path, command):
    status, text = run(tmp_path, *command.format(port=free_port()).split())
    (line,) = text.splitlines()
    assert status != 0
    assert "pip install service_identity" in line
