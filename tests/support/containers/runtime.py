"""Containers without a container engine.

Each has its own network, PID, UTS and mount namespaces, a read-only root, and only the variables that it is given.
Its command is PID 1, and runs without privileges. This source tree and its environment take the place of an image.
"""

import http.client
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import closing, suppress
from pathlib import Path

from attrs import evolve, field, frozen

from tools.harness.hosts import Hosts
from tools.harness.nodes import ROOT, until

SYSTEM_DIRECTORIES = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc")


@frozen
class Image:
    """What a Dockerfile says about running a container. `files` maps paths in the container to paths outside."""

    user: int
    directory: str
    entrypoint: list[str]
    files: dict[str, Path] = field(factory=dict)
    source: Path = ROOT
    own_directories: tuple[str, ...] = ()
    """The directories that belong to the user. A new volume that is mounted anywhere else belongs to root."""

    @classmethod
    def read(cls, context=ROOT):
        """Read DIDA's Dockerfile, or that of an application which is based on it."""
        text = (ROOT / "Dockerfile").read_text() + (context / "Dockerfile").read_text()
        last = dict(re.findall(r"^([A-Z]+) (.+)", text, re.MULTILINE))
        files = {
            f"{last['WORKDIR']}/{source if target == '.' else target}": context / source
            for source, target in re.findall(r"^COPY (\S+) (\S+)$", text, re.MULTILINE)
        }
        own = tuple(re.findall(r"(?:--home-dir|--directory --owner dida(?: --mode \d+)?) (/\S+)", text))
        return cls(int(last["USER"]), last["WORKDIR"], json.loads(last["ENTRYPOINT"]), files, own_directories=own)

    def with_files(self, files):
        return evolve(self, files={**self.files, **files})


class Runtime:
    """A private network with its containers, volumes and names. No address is used twice."""

    def __init__(self, folder):
        self.folder = folder
        self.hosts = Hosts(0, 0)
        self.containers = []
        self.hosts_file = self.file("")
        self._names = {}
        self._lock = threading.Lock()
        self.publish("localhost", "127.0.0.1")

    def publish(self, name, address):
        """Make a name resolve in all containers. The file is never truncated, since they may be reading it."""
        with self._lock, self.hosts_file.open("r+") as file:
            self._names[name] = address
            file.writelines(f"{value:15} {key}\n" for key, value in self._names.items())

    def file(self, text):
        path = self.temporary_directory() / "file"
        path.write_text(text)
        path.chmod(0o644)
        return path

    def temporary_directory(self):
        path = Path(tempfile.mkdtemp(dir=self.folder))
        path.chmod(0o777)
        return path

    def volume(self, name, user, group, mode):
        """Return a named volume, which is created on first use."""
        path = self.folder / name
        if not path.exists():
            path.mkdir()
            os.chown(path, user, group)
            path.chmod(mode)
        return path

    def run(self, name, image, command, variables, volumes):
        number = len(self.containers) + 1
        self.hosts.add(number)
        container = Container(self, number, name, image, variables)
        container.start(command, volumes)
        self.containers.append(container)
        return container

    def close(self):
        for container in self.containers:
            container.kill()
        self.hosts.end()


class Container:
    def __init__(self, runtime, number, name, image, variables):
        self.name = name
        self.address = runtime.hosts.address(number)
        self.variables = {
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin:/sbin",
            "PYTHONPATH": str(image.source),
            "HOME": "/var/lib/dida",
            "HOSTNAME": name,
            **variables,
        }
        self._runtime = runtime
        self._number = number
        self._image = image
        self._log = runtime.folder / f"{number}-{name}.log"
        self._as_user = ["setpriv", f"--reuid={image.user}", f"--regid={image.user}", "--clear-groups"]

    def start(self, command, volumes):
        shared = (*SYSTEM_DIRECTORIES, sys.base_prefix, sys.prefix, str(self._image.source))
        read_only = {path: path for path in shared if os.path.exists(path)}
        read_only |= self._image.files
        read_only |= {
            "/etc/hosts": self._runtime.hosts_file,
            "/etc/nsswitch.conf": self._runtime.file("hosts: files\n"),
        }
        words = ["ip", "netns", "exec", self._runtime.hosts.name(self._number), "bwrap", "--die-with-parent"]
        words += ["--unshare-pid", "--as-pid-1", "--unshare-uts", "--hostname", self.name]
        words += ["--proc", "/proc", "--dev", "/dev", "--perms", "1777", "--tmpfs", "/dev/shm"]
        for target, source in sorted({**read_only, **volumes}.items()):
            words += ["--dir", os.path.dirname(target), "--bind" if target in volumes else "--ro-bind", source, target]
        words += ["--dir", self._image.directory, "--chdir", self._image.directory, "--remount-ro", "/"]
        reader, writer = os.pipe()
        with open(reader) as information:
            with open(writer, "w"), self._log.open("w") as log:
                self.process = subprocess.Popen(
                    [*words, "--info-fd", str(writer), *self._as_user, "--pdeathsig=KILL", *command],
                    env=self.variables,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    pass_fds=[writer],
                )
            self._pid = json.load(information)["child-pid"]
        status = Path(f"/proc/{self._pid}/status")
        with suppress(FileNotFoundError, ProcessLookupError):
            until(f"{self.name} is set up", lambda: f"Uid:\t{self._image.user}" in status.read_text())

    @property
    def is_running(self):
        return self.process.poll() is None

    def logs(self):
        return self._log.read_text()

    def exec(self, *command, input=""):
        enter = ["nsenter", f"--target={self._pid}", "--mount", "--uts", "--net", "--pid", "--root", "--wd"]
        words = [*enter, *self._as_user, *command]
        return subprocess.run(words, env=self.variables, input=input, capture_output=True, text=True, timeout=120)

    def output_of(self, *command, input=""):
        done = self.exec(*command, input=input)
        assert done.returncode == 0, f"{command} in {self.name}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def answers(self, port, path, timeout):
        """Return whether a GET request to the container's address succeeds."""

        def request():
            with closing(http.client.HTTPConnection(self.address, port, timeout=timeout)) as connection:
                connection.request("GET", path)
                with connection.getresponse() as response:
                    return 200 <= response.status < 400

        try:
            return self._runtime.hosts.call(self._number, request)
        except (OSError, http.client.HTTPException):
            return False

    def await_condition(self, description, condition, seconds=120):
        """Wait for a condition, but fail at once if the container exits."""

        def holds():
            assert self.is_running, f"{self.name} has exited with {self.process.returncode}:\n{self.logs()[-3000:]}"
            return condition()

        until(f"{self.name} {description} (see {self._log})", holds, seconds)

    def signal(self, number):
        if self.is_running:
            with suppress(ProcessLookupError):
                os.kill(self._pid, number)

    def wait(self, seconds=120):
        """Return the exit status. From then on, the container's address neither answers nor refuses."""
        status = self.process.wait(seconds)
        self._runtime.hosts.set_link(self._number, "down")
        return status

    def kill(self):
        self.signal(signal.SIGKILL)
        self.wait()


def stop(*containers):
    """Send SIGTERM to all containers, and check that each exits with 0."""
    for container in containers:
        assert container.is_running, container.logs()[-3000:]
        container.signal(signal.SIGTERM)
    for container in containers:
        assert container.wait() == 0, container.logs()[-3000:]
