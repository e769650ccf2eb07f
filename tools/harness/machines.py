"""Machines for `dida up` and `dida join`: each has its own directory and home, and perhaps a network namespace."""

import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import dida
from dida.machine.project.locate import of_cluster, of_profile, read_state
from tools.harness.nodes import environment, until

DIDA = [sys.executable, "-m", "dida.cli.main"]
MARK = "DIDA_TEST_MACHINE"


class Machine:
    patience = 150
    """The seconds after which a command counts as stuck."""

    def __init__(self, folder, name="localhost", prefix=()):
        """Any `prefix` keeps commands from being forked from a template."""
        self.name, self.prefix = name, list(prefix)
        self.root = Path(folder)
        self.folder, self.home = self.root / "project", self.root / "home"
        self.folder.mkdir(parents=True)
        self.home.mkdir()

    def popen(self, words, env=None, **options):
        variables = environment({"HOME": str(self.home), MARK: str(self.root), **(env or {})})
        return subprocess.Popen([*self.prefix, *words], cwd=self.folder, env=variables, text=True, **options)

    def run(self, line, env=None):
        """Return the exit status and the output of `dida LINE`."""
        words = [*DIDA, *shlex.split(line.removeprefix("dida "))]
        with self.popen(words, env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            try:
                text = process.communicate(timeout=self.patience)[0]
            except subprocess.TimeoutExpired:
                process.kill()
                raise
        return process.returncode, text

    def __call__(self, line, env=None):
        status, text = self.run(line, env)
        assert status == 0, f"{self.name}: dida {line}: {text}"
        return text.strip()

    def refused(self, line, env=None):
        """Return the one line with which a command fails, having changed no file."""
        before = self.files()
        status, text = self.run(line, env)
        assert status != 0 and text.startswith("dida: ") and text.count("\n") == 1, text
        changed = set(self.files()) ^ set(before)
        assert not changed, changed
        return text

    def files(self):
        """Return the machine's files, except those that a running system writes by itself."""
        own = {"data", "logs", "valid.toml", "valid.toml.new"}  # the supervisor copies each valid edit of dida.toml
        return sorted(path for path in self.root.rglob("*") if own.isdisjoint(path.parts))

    def join(self, server, role, more="", env=None):
        line = server(f"invite --role {role}")
        return self(f"{line} --host {self.name} {more} {'--detach' * (role in ('server', 'worker'))}", env)

    def nodes(self):
        return {node["id"]: node for node in json.loads(self("status -o json"))["nodes"]}

    def verdict(self):
        return self.run("status")[1].splitlines()[0]

    def becomes(self, *parts, seconds=60):
        """Wait for a verdict that begins with the first part and has the others, and return it."""
        seen = []

        def holds():
            seen.append(self.verdict())
            return seen[-1].startswith(parts[0]) and all(part in seen[-1] for part in parts)

        try:
            until(f"the verdict has {parts}", holds, seconds)
        except AssertionError:
            raise AssertionError(f"expected {parts}, but the verdict is: {seen[-1]}") from None
        return seen[-1]

    def connect(self, **options):
        found = of_cluster(self.folder) or of_profile(self.home / ".config/dida/profile.toml")
        found = found or read_state(self.folder / ".dida")
        return dida.connect(*found.urls, tls=found.tls or None, **options)

    def processes(self):
        """The processes that commands on this machine have left running."""
        mark, found = f"{MARK}={self.root}".encode(), []
        for path in Path("/proc").glob("[0-9]*/environ"):
            with suppress(OSError):
                found += [int(path.parent.name)] * (mark in path.read_bytes().split(b"\0"))
        return found

    def await_silence(self, seconds=60):
        until("all its processes have ended", lambda: not self.processes(), seconds)

    def power_off(self):
        while pids := self.processes():
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with suppress(ProcessLookupError):
                        os.kill(pid, number)


def machines_on(hosts, names, folder):
    """Return a machine on each host, by name. As on Debian, its own name means loopback to it."""
    machines = {}
    for number, name in enumerate(names, 1):
        others = [f"{hosts.address(n)} {other}" for n, other in enumerate(names, 1) if other != name]
        file = folder / f"{name}.hosts"
        file.write_text("\n".join(["127.0.0.1 localhost", f"127.0.1.1 {name}", *others, ""]))
        enter = f'hostname {name} && mount --bind {file} /etc/hosts && exec "$@"'
        prefix = ["ip", "netns", "exec", hosts.name(number), "unshare", "--uts", "sh", "-c", enter, "sh"]
        machines[name] = Machine(folder / name, name, prefix)
    return machines
