"""Runs podman in namespaces of its own, so that its networks, mounts, firewall rules and processes end with them.

It uses runc, since crun refuses machines with both versions of cgroups.
"""

from __future__ import annotations

import json
import os
import resource
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread

from tools.containers.engine import BASE_IMAGE, Engine, Failed, run
from tools.harness.nodes import until

CGROUPS = Path("/sys/fs/cgroup")
LIMITING_CONTROLLERS = {"memory", "cpu", "cpuacct", "cpuset", "blkio"}
"""Their hierarchies are hidden from podman, so that its containers stay under the machine's limits."""
SOCKET = Path("/run/podman.sock")
CONTAINERS_SETTINGS = """
[containers]
cgroups = "no-conmon"
cgroupns = "host"
log_driver = "k8s-file"
default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
[network]
firewall_driver = "nftables"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
pull_policy = "never"
helper_binaries_dir = ["{prefix}/bin", "{prefix}/lib/podman", "{prefix}/libexec/podman"]
"""
STORAGE_SETTINGS = '[storage]\ndriver = "overlay"\ngraphroot = "/var/lib/storage"\nrunroot = "/run/storage"\n'


def run_in_namespaces(command: Sequence[str | Path]) -> int:
    """Run a command as the first process of new namespaces, and return its status. Its cgroups are then removed."""
    unshare = ("unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc", "--propagation", "private")
    if (refusal := run(*unshare, "true", check=False)).returncode:
        raise Failed(f"the kernel refuses the namespaces that podman needs here: {refusal.stderr.strip()}")
    earlier = _podman_cgroups()
    try:
        return subprocess.run([*unshare, *command], check=False).returncode
    finally:
        for group in sorted(_podman_cgroups() - earlier, reverse=True):
            with suppress(OSError):  # another podman has begun to use it
                group.rmdir()


def _podman_cgroups() -> set[Path]:
    parents = (*CGROUPS.glob("libpod_parent"), *CGROUPS.glob("*/libpod_parent"))
    return {group for parent in parents for group in parent.glob("**/")}


@contextmanager
def own_engine(prefix: Path, base_files: Path, folder: Path) -> Iterator[Engine]:
    """Start podman with the stand-in base image. Call this only within `run_in_namespaces`."""
    _mount(folder)
    _configure(prefix, folder)
    Thread(target=_deny_all_names, daemon=True).start()
    engine = Engine("podman", ("docker-compose",), ("--format", "docker", "--network", "none"))
    load = 'tar -C "$1" -c . | podman import -c "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin" - "$2"'
    run("bash", "-o", "pipefail", "-c", load, "load", base_files, BASE_IMAGE)

    is_done = Event()
    command = ["podman", "system", "service", "--time", "0", f"unix://{SOCKET}"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as service:  # its clients get the errors too
        try:
            until("podman listens", SOCKET.exists, 60)
            Thread(target=_check_health, args=(engine, is_done), daemon=True).start()
            yield engine
        finally:
            is_done.set()
            engine("rm", "--all", "--force", "--time", "0", check=False)
            service.terminate()


def _mount(folder: Path) -> None:
    run("ip", "link", "set", "lo", "up")
    (names := folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    run("mount", "--bind", names, "/etc/resolv.conf")
    for target in ("/run", "/var/lib", "/var/cache"):
        (own := folder / target.replace("/", "-")).mkdir()
        run("mount", "--bind", own, target)
    for hierarchy in CGROUPS.iterdir():
        if hierarchy.is_mount() and LIMITING_CONTROLLERS.intersection(hierarchy.name.split(",")):
            run("umount", hierarchy)


def _configure(prefix: Path, folder: Path) -> None:
    files, processes = (resource.getrlimit(kind)[1] for kind in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC))
    for variable, text in (
        ("CONTAINERS_CONF", CONTAINERS_SETTINGS.format(prefix=prefix, files=files, processes=processes)),
        ("CONTAINERS_STORAGE_CONF", STORAGE_SETTINGS),
    ):
        (folder / variable).write_text(text)
        os.environ[variable] = str(folder / variable)
    (policy := folder / ".config/containers/policy.json").parent.mkdir(parents=True)
    local = {name: {"": [{"type": "insecureAcceptAnything"}]} for name in ("tarball", "containers-storage")}
    policy.write_text(json.dumps({"default": [{"type": "reject"}], "transports": local}))  # unsigned, but made here
    os.environ["PODMAN_IGNORE_CGROUPSV1_WARNING"] = "1"
    os.environ |= {"PATH": f"{prefix}/bin:{os.environ['PATH']}", "DOCKER_HOST": f"unix://{SOCKET}", "HOME": str(folder)}


def _deny_all_names() -> None:
    """Answer every DNS query with NXDOMAIN. Without an answer, the name of a stopped container takes long to fail."""
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 53))
        while True:
            query, sender = server.recvfrom(4096)
            server.sendto(query[:2] + b"\x81\x83" + query[4:], sender)


def _check_health(engine: Engine, is_done: Event) -> None:
    """Run the health checks of the containers that are not healthy yet. podman leaves that to systemd."""
    while not is_done.wait(2):
        listed = engine("ps", "--format", "{{.ID}} {{.Status}}", check=False).stdout.splitlines()
        for line in listed:
            if "(healthy)" not in line:
                engine("healthcheck", "run", line.split()[0], check=False)
