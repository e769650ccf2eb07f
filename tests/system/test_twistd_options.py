"""One table puts the options of twistd, and the signals, to every plugin."""

import os
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM, SIGUSR1
from tempfile import TemporaryDirectory

import psutil
import pytest
from twisted.application.service import ServiceMaker

from tools.harness.nodes import TWISTD, environment, free_port, until
from twisted.plugins import dida_plugins

NOBODY = 65534
TWIST = [sys.executable, "-m", "twisted"]
PLUGINS = sorted(each.tapname for each in vars(dida_plugins).values() if isinstance(each, ServiceMaker))
OWN_OPTIONS = {
    "dida-http": "--id n --url localhost:{port} --scheduler localhost:{other} --files code",
    "dida-pcs": "--id n --url localhost:{port} --data d",
    "dida-scheduler": "--id n --url localhost:{port} --data d --blobs b",
    "dida-storage": "--id n --url localhost:{port} --replica 1 --data d",
    "dida-worker": "--id n --url localhost:{port} --operators code",
    "puppetmaster": "--stay --pcs localhost:{other} --debug-port {port} --data d",
}


class Plugin:
    """One of twistd's commands, in a directory of its own."""

    def __init__(self, name, folder):
        self.name = name
        self.folder = folder
        self.port = free_port()
        self.is_console = name == "puppetmaster"
        (folder / "code").mkdir()

    def launch(self, options, program=TWISTD, more=()):
        own = OWN_OPTIONS[self.name].format(port=self.port, other=free_port())
        words = [*program, *options.split(), self.name, *own.split(), *more]
        with open(self.folder / "output", "ab") as output:
            output.truncate(0)
            self.process = subprocess.Popen(
                words, cwd=self.folder, env=environment(), stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        return self.process

    def start(self, options, program=TWISTD):
        self.launch(options, program)
        until("it is up", lambda: self.process.poll() is not None or self.is_up())
        assert self.process.poll() is None, self.read("output")

    def is_up(self):
        if self.is_console:
            return "played " in self.read("output")
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", self.port), 60) as connection:
            connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n" if self.name == "dida-http" else b"ping\n")
            return bool(connection.recv(1))
        return False

    def stop(self, number=SIGTERM):
        self.process.send_signal(number)
        assert self.process.wait(60) == -number
        until("nothing is left", lambda: not self.processes())
        assert "Traceback" not in self.read("output")
        assert not list(self.folder.glob("*.pid"))

    def read(self, name):
        return (self.folder / name).read_text()

    def processes(self):
        return [
            each for each in psutil.process_iter(["cwd"]) if Path(each.info["cwd"] or "/").is_relative_to(self.folder)
        ]


def stopped_right_after_the_start(plugin):
    if plugin.is_console:
        assert plugin.launch("").wait(60) == 1
        assert "write twistd -n puppetmaster" in plugin.read("output")
        return
    for number in (SIGKILL, SIGTERM):
        assert plugin.launch("").wait() == 0, plugin.read("output")
        os.kill(int(plugin.read("n.pid")), number)
        until("nothing is left", lambda: not plugin.processes())
    assert not (plugin.folder / "n.pid").exists()


def stopped_as_the_pid_file_appears(plugin):
    process = plugin.launch("-n --pidfile my.pid")
    while not (plugin.folder / "my.pid").exists():  # a pause would miss the moment
        assert process.poll() is None
    plugin.stop()


def own_files_and_log_signals(plugin):
    log = plugin.folder / "my.log"
    (plugin.folder / "my.pid").write_text("stale")
    program = ["env", "--default-signal", *TWISTD] if plugin.is_console else TWISTD  # the tests may run under nohup
    plugin.start("-n --pidfile my.pid --logfile my.log --umask 027 --reactor poll", program)
    assert int(plugin.read("my.pid")) == plugin.process.pid
    assert "Umask:\t0027" in Path(f"/proc/{plugin.process.pid}/status").read_text()
    plugin.process.send_signal(SIGUSR1)
    until("the log is rotated", lambda: (plugin.folder / "my.log.1").exists() and log.exists())
    assert "PollReactor" in plugin.read("my.log.1")
    if plugin.is_console:
        plugin.stop(SIGHUP)
        return
    log.unlink()
    plugin.process.send_signal(SIGHUP)
    until("the log is reopened", log.exists)
    plugin.stop(SIGINT)


def streams_as_files(plugin):
    (plugin.folder / "stdout").symlink_to("/proc/self/fd/1")
    os.mkfifo(plugin.folder / "fifo")
    plugin.start("-n --logfile stdout --pidfile fifo")
    plugin.process.send_signal(SIGUSR1)
    assert plugin.is_up()
    plugin.stop()
    assert [path.name for path in plugin.folder.glob("stdout*")] == ["stdout"]
    assert (plugin.folder / "fifo").is_fifo()
    assert "Server Shut Down" in plugin.read("output")


def under_twist(plugin):
    plugin.start("", TWIST)
    plugin.stop()
    assert not list(plugin.folder.glob("*.log"))
    assert ("Main loop terminated" in plugin.read("output")) != plugin.is_console


def in_another_directory(plugin):
    (plugin.folder / "r/code").mkdir(parents=True)
    plugin.start("-n --rundir r")
    assert psutil.Process(plugin.process.pid).cwd() == str(plugin.folder / "r")
    plugin.stop()
    used = {"dida-http": "r/code", "dida-worker": "code", "puppetmaster": "r/d"}.get(plugin.name, "d")
    assert f" means {plugin.folder / used}, " in plugin.read("output")
    assert not (plugin.folder / "r/d").exists()


def as_another_account(plugin):
    if os.geteuid() != 0:
        pytest.skip("only root can become another account")
    plugin.start(f"-n --uid {NOBODY} --gid {NOBODY} --logfile my.log", twistd_for_nobody())
    assert set(psutil.Process(plugin.process.pid).uids()) == {NOBODY}
    plugin.stop()
    assert {path.name for path in plugin.folder.rglob("*") if path.stat().st_uid != NOBODY} == {"code", "output"}
    assert "denied" not in plugin.read("my.log")

    needed = {"dida-storage": "d", "dida-scheduler": "d", "dida-pcs": "logs", "puppetmaster": "logs"}.get(plugin.name)
    if needed:
        os.chown(plugin.folder / needed, 0, 0)
        if plugin.is_console:  # only a PCS that it starts needs the directory
            plugin.start(f"-n --uid {NOBODY}", twistd_for_nobody())
            plugin.stop()
            return
        assert plugin.launch(f"-n --uid {NOBODY}").wait(60) == 1
        assert f"--uid {NOBODY} cannot write in {plugin.folder / needed}: run chown" in plugin.read("output")


@cache
def twistd_for_nobody():
    """If the checkout is closed to other accounts, the process keeps the capability to read it."""
    with suppress(PermissionError):
        words = [sys.executable, "-c", "import dida, twisted.logger"]
        if (
            subprocess.run(words, user=NOBODY, group=NOBODY, extra_groups=[], cwd="/", env=environment()).returncode
            == 0
        ):
            return TWISTD
    capability = ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
    return ["setpriv", "--securebits=+no_setuid_fixup", *capability, *TWISTD]


TABLE = [
    stopped_right_after_the_start,
    stopped_as_the_pid_file_appears,
    own_files_and_log_signals,
    streams_as_files,
    under_twist,
    in_another_directory,
    as_another_account,
]


@pytest.mark.parametrize("name", PLUGINS)
@pytest.mark.parametrize("row", TABLE)
def test_every_plugin_follows_twistd(row, name):
    with temporary_plugin(name) as plugin:
        row(plugin)


def test_twist_returns_with_wait_and_leaves_the_node_running():
    with temporary_plugin("dida-storage") as plugin:
        assert plugin.launch("", TWIST, ["--wait", "60"]).wait(60) == 0
        assert plugin.is_up()
        until("it still logs to the file behind its output", lambda: "view 1: n" in plugin.read("output"))


@pytest.mark.parametrize("name", ["dida-storage", "dida-worker", "dida-pcs"])
def test_twist_with_wait_has_a_pid_file_and_a_log_and_lets_go_of_a_pipe(name):
    with temporary_plugin(name) as plugin:
        own = OWN_OPTIONS[name].format(port=plugin.port).split()
        command = [*TWIST, name, *own, "--wait", "60"]
        done = subprocess.run(command, cwd=plugin.folder, env=environment(), input=b"", capture_output=True, timeout=90)
        assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
        assert plugin.is_up()

        os.kill(int(plugin.read("n.pid")), SIGTERM)
        until("nothing is left", lambda: not plugin.processes())
        assert "Received SIGTERM" in plugin.read("n.log")
        assert not (plugin.folder / "n.pid").exists()


def test_twist_with_wait_starts_a_second_node_of_the_same_id_without_a_pid_file():
    with temporary_plugin("dida-pcs") as plugin:
        for _ in range(2):
            plugin.port = free_port()
            command = [*TWIST, "dida-pcs", "--url", f"localhost:{plugin.port}", "--wait", "60"]
            done = subprocess.run(command, cwd=plugin.folder, env=environment(), capture_output=True, timeout=90)
            assert done.returncode == 0, done.stderr
            assert plugin.is_up()
        assert b"so this node has no pid file" in done.stderr

        os.kill(int(plugin.read("pcs.pid")), SIGTERM)
        until("the first has ended", lambda: not (plugin.folder / "pcs.pid").exists())
        assert plugin.is_up()


@pytest.mark.parametrize("is_journal", [False, True])
def test_twist_with_wait_lets_go_of_a_socket_unless_it_is_the_journal(is_journal):
    """Node.js captures a command's output through a socket."""
    ours, theirs = socket.socketpair()
    with temporary_plugin("dida-storage") as plugin, ours:
        file = os.fstat(theirs.fileno())
        variables = environment() | {"JOURNAL_STREAM": f"{file.st_dev}:{file.st_ino if is_journal else 0}"}
        command = [*TWIST, "dida-storage", *OWN_OPTIONS["dida-storage"].format(port=plugin.port).split(), "--wait=60"]
        with theirs:
            subprocess.run(command, cwd=plugin.folder, env=variables, stdout=theirs, timeout=90, check=True)
        ours.settimeout(60)
        assert bool(ours.recv(1)) == is_journal


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another account")
def test_files_that_root_left_in_the_data_directory_get_advice():
    with temporary_plugin("dida-scheduler") as plugin:
        (plugin.folder / "d").mkdir()
        (plugin.folder / "d/identity.json").touch(0o600)
        os.chown(plugin.folder / "d", NOBODY, NOBODY)
        assert plugin.launch(f"-n --uid {NOBODY}").wait(60) == 1
        assert f"permission denied: run chown -R {NOBODY}" in plugin.read("output")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another account")
@pytest.mark.parametrize(("name", "status"), [("dida-storage", 1), ("dida-pcs", 0)])
def test_a_python_that_the_account_cannot_run_gets_one_line(name, status):
    with temporary_plugin(name) as plugin:
        twistd = twistd_closed_to_nobody(plugin)
        assert plugin.launch(f"--uid {NOBODY}", twistd).wait(60) == status
        (line,) = plugin.read("output").splitlines()
        assert f"--uid {NOBODY} cannot run {twistd[0]}" in line
        assert (plugin.folder / "n.pid").exists() == (plugin.folder / "d").exists() == (status == 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another account")
def test_a_script_fails_if_the_account_cannot_start_its_pcs():
    with temporary_plugin("puppetmaster") as plugin:
        words = [*twistd_closed_to_nobody(plugin), "-n", f"--uid={NOBODY}", "puppetmaster"]
        words.append(f"--pcs=localhost:{free_port()}")
        script = f"worker w localhost:{plugin.port} 0\n"
        ended = subprocess.run(
            words, input=script, cwd=plugin.folder, env=environment(), capture_output=True, text=True, timeout=60
        )
        assert ended.returncode != 0
        assert "no PCS could be started" in ended.stdout + ended.stderr


def twistd_closed_to_nobody(plugin):
    os.chown(plugin.folder, NOBODY, NOBODY)
    (plugin.folder / "private").mkdir(0o700)
    (plugin.folder / "private/venv").symlink_to(sys.prefix)
    python = plugin.folder / "private/venv" / os.path.relpath(sys.executable, sys.prefix)
    return [python, "-c", "from twisted.scripts.twistd import run; run()"]


@pytest.mark.parametrize("closing", ["<&-", ">&- 2>&-"])
def test_a_daemon_starts_and_logs_with_closed_standard_streams(closing):
    with temporary_plugin("dida-storage") as plugin:
        assert plugin.launch("", ["sh", "-c", f'exec "$@" {closing}', "sh", *TWISTD]).wait(60) == 0
        assert plugin.is_up()
        assert f"starting on {plugin.port}" in plugin.read("n.log")


def test_a_worker_in_the_background_logs_the_output_of_subprocesses():
    with temporary_plugin("dida-worker") as plugin:
        assert plugin.launch("").wait(60) == 0
        pid = int(plugin.read("n.pid"))
        for stream in (1, 2):
            assert (plugin.folder / "n.log").samefile(f"/proc/{pid}/fd/{stream}")


@contextmanager
def temporary_plugin(name):
    with TemporaryDirectory(dir="/tmp") as folder:  # pytest's own directories are closed to other accounts
        os.chmod(folder, 0o755)
        plugin = Plugin(name, Path(folder))
        try:
            yield plugin
        finally:
            for process in plugin.processes():
                with suppress(psutil.NoSuchProcess):
                    process.kill()
