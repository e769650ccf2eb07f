"""Hosts made of network namespaces, on two switches with one cable between them: pull it for a partition."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from tools.harness.netcat import Netcat

CLONE_NEWNET = 0x40000000
NOBODY = "02:00:00:00:00:01"
"""A hardware address that no host has."""
_T = TypeVar("_T")


class Unmakeable(Exception):
    """Network namespaces can't be made here; its text says why."""


def _ip(*words: str) -> None:
    done = subprocess.run(["ip", *words], capture_output=True, text=True, timeout=20)
    if done.returncode:
        raise Unmakeable(f"ip {' '.join(words)}: {done.stderr.strip()}")


class Hosts:
    """`left` and `right` hosts; host n has the address 10.77.0.n, and the name `name(n)` for `ip netns exec`."""

    def __init__(self, left: int, right: int) -> None:
        if shutil.which("ip") is None:
            raise Unmakeable("there is no ip command (Debian: iproute2)")
        self._tag = f"dida{os.getpid()}"
        self._made: list[str] = []
        self.numbers = range(1, left + right + 1)
        try:
            switch = self._namespace("sw")
            for bridge in ("left", "right"):
                _ip("-n", switch, "link", "add", bridge, "type", "bridge")
                _ip("-n", switch, "link", "set", bridge, "up")
            _ip("-n", switch, "link", "add", "cable", "type", "veth", "peer", "name", "cable2")
            self._plug(switch, "cable", "left")
            self._plug(switch, "cable2", "right")
            for number in self.numbers:
                self.add(number, "left" if number <= left else "right")
        except Unmakeable:
            self.end()
            raise

    def add(self, number: int, bridge: str = "left") -> None:
        """Create a host, and plug it into one of the switches."""
        switch = f"{self._tag}-sw"
        host = self._namespace(str(number))
        port = f"p{number}"
        _ip("-n", switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", host)
        self._plug(switch, port, bridge)
        _ip("-n", host, "address", "add", f"10.77.0.{number}/24", "dev", "eth0")
        for device in ("eth0", "lo"):
            _ip("-n", host, "link", "set", device, "up")

    def _namespace(self, suffix: str) -> str:
        name = f"{self._tag}-{suffix}"
        _ip("netns", "add", name)
        self._made.append(name)
        return name

    def _plug(self, switch: str, device: str, bridge: str) -> None:
        _ip("-n", switch, "link", "set", device, "master", bridge)
        _ip("-n", switch, "link", "set", device, "up")

    def name(self, number: int) -> str:
        return f"{self._tag}-{number}"

    def prefix(self, number: int) -> tuple[str, ...]:
        """Return the words that run a command on a host."""
        return "ip", "netns", "exec", self.name(number)

    def address(self, number: int) -> str:
        return f"10.77.0.{number}"

    def pull(self) -> None:
        """The cable between the switches is pulled: nothing passes, nothing is refused."""
        _ip("-n", f"{self._tag}-sw", "link", "set", "cable", "down")

    def plug(self) -> None:
        """The cable is put back."""
        _ip("-n", f"{self._tag}-sw", "link", "set", "cable", "up")

    def set_link(self, number: int, state: str) -> None:
        """Set one host's link `up` or `down`. Like a machine without power, it then neither answers nor refuses."""
        _ip("-n", f"{self._tag}-sw", "link", "set", f"p{number}", state)

    def drop_link(self, one: int, other: int) -> None:
        """Lose every packet between two hosts. Both still reach all the others."""
        for here, there in ((one, other), (other, one)):
            _ip("-n", self.name(here), "neighbour", "replace", self.address(there), "lladdr", NOBODY, "dev", "eth0")

    def repair_link(self, one: int, other: int) -> None:
        """Undo `drop_link`."""
        for here, there in ((one, other), (other, one)):
            _ip("-n", self.name(here), "neighbour", "delete", self.address(there), "dev", "eth0")

    @contextmanager
    def firewall(self, source: int, target: int, port: int, action: str) -> Iterator[None]:
        """Make `target` `drop` or `refuse` the connections of `source` to a port, also open ones. It needs nftables.

        The connections that `target` makes to `source` go on working.
        """
        nft = ("netns", "exec", self.name(target), "nft")
        table = f"ip from{source}"
        verdict = {"drop": "drop", "refuse": "reject with tcp reset"}[action]
        rule = f"ip saddr {self.address(source)} tcp dport {port} {verdict}"
        _ip(*nft, f"table {table} {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")
        try:
            yield
        finally:
            _ip(*nft, f"delete table {table}")

    def call(self, number: int, function: Callable[[], _T]) -> _T:
        """Call a function in a host's network. The sockets that it opens stay there."""

        def inside() -> _T:
            libc = ctypes.CDLL(None, use_errno=True)
            with Path(f"/run/netns/{self.name(number)}").open("rb") as namespace:
                if libc.setns(namespace.fileno(), CLONE_NEWNET):
                    raise OSError(ctypes.get_errno(), "setns")
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(inside).result()

    def connect(self, number: int, port: int, timeout: float = 60.0, host: str | None = None) -> Netcat:
        """A connection made on host `number` to its own port."""
        return self.call(number, lambda: Netcat(port, host or self.address(number), timeout=timeout))

    def end(self) -> None:
        """The namespaces go, and with them their devices."""
        for name in self._made:
            subprocess.run(["ip", "netns", "delete", name], capture_output=True, timeout=20)
        self._made.clear()
