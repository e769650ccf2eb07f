"""A whole system of real processes, with disks and a leader election, whose nodes can be killed."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypeVar

import dida
from dida.errors import TIMED_OUT, UNAVAILABLE, UNKNOWN_OUTCOME
from tools.harness.nodes import NodeProcess, free_port, until

T = TypeVar("T")
ROLES = {"s": "storage", "w": "worker", "sc": "scheduler"}


class DurableSystem:
    """Runs in a `with` statement. `options` are further command-line options by role, `more` environment variables."""

    def __init__(
        self, folder: Path, ids: str = "s1 s2 s3 w1 w2 sc1 sc2", more: Mapping[str, str] | None = None, **options: str
    ) -> None:
        self.folder = folder
        self.ports = {id: free_port() for id in ids.split()}
        self.nodes: dict[str, NodeProcess] = {}
        self.more = more
        self._options = options

    def urls(self, role: str) -> dict[str, str]:
        """Return the addresses of the nodes of a role, by id."""
        return {id: f"127.0.0.1:{port}" for id, port in self.ports.items() if ROLES[id[:-1]] == role}

    def start(self, *ids: str) -> None:
        """Start nodes, and wait until they are ready."""
        members = [f"--storage={id[-1]}={id}@{url}" for id, url in self.urls("storage").items()]
        for id in ids:
            role = ROLES[id[:-1]]
            words = {
                "storage": ["--replica", id[-1], "--data", id, "--membership=majority", *members],
                "worker": [f"--scheduler={url}" for url in self.urls("scheduler").values()],
                "scheduler": ["--failover", "--data", id, *members],
            }[role] + ["--id", id, "--url", self.urls(role)[id], *self._options.get(role, "").split()]
            self.nodes[id] = NodeProcess(
                f"dida-{role}", *words, folder=self.folder, port=self.ports[id], more=self.more
            )
        for id in ids:
            self.nodes[id].wait_ready(60)

    def crash(self, victim: str) -> str:
        """Kill a node, and start it again; the `leader` only after its standby has taken over. Return its id."""
        id = until("a scheduler leads", self.leader, 60) if victim == "leader" else victim
        self.nodes[id].kill()
        if victim == "leader":
            until("the standby leads", lambda: self.leader(but=id), 60)
        self.start(id)
        return id

    def leader(self, but: str = "") -> str:
        """Return the id of the scheduler that leads, or an empty string."""
        return next((id for id in self.urls("scheduler") if id != but and self.nodes[id].status().get("leading")), "")

    def connect(self) -> dida.Client:
        """Return a new client."""
        return dida.connect(*self.urls("scheduler").values())

    def __enter__(self) -> DurableSystem:
        try:
            self.start(*self.ports)
        except BaseException:
            self.__exit__(None)
            raise
        return self

    def __exit__(self, failure: object, *details: object) -> None:
        for id, node in self.nodes.items():
            if failure:
                sys.stderr.write(f"{id}: {node.output[-1500:]}\n")
            node.kill()


def despite_outages(call: Callable[[], T]) -> T:
    """Repeat an idempotent call while the system is unavailable."""

    def attempt() -> list[T]:
        try:
            return [call()]
        except dida.DidaError as problem:
            if problem.code not in (TIMED_OUT, UNAVAILABLE, UNKNOWN_OUTCOME):
                raise
            sys.stderr.write(f"retrying after: {problem}\n")
            return []

    return until("the system is available", attempt, 60)[0]
