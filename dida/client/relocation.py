"""Lets a call follow a project's system to other ports, which `dida up` chooses when its former ones are taken."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any, TypeVar

from dida.base.addresses import entry_address
from dida.client.discovery import Nodes
from dida.client.effects import Call
from dida.client.replicas import ReplicaDirectory
from dida.errors import DidaError, UserError
from dida.machine.project.locate import Location

T = TypeVar("T")


def following(call: Call[T], nodes: Nodes, search: Callable[[], Location]) -> Call[T]:
    """Carry out a call, and look where the system is before it begins and after each request that has failed."""
    _relocate(nodes, search)
    with closing(call):
        given: Any = None
        while True:
            try:
                step = call.throw(given) if isinstance(given, DidaError) else call.send(given)
            except StopIteration as end:
                result: T = end.value
                return result
            try:
                given = yield step
            except DidaError as problem:
                given = problem
                _relocate(nodes, search)


def _relocate(nodes: Nodes, search: Callable[[], Location]) -> None:
    try:
        found = search()
    except (OSError, UserError):  # the known nodes may well answer
        return
    if found.source != "supervisor":  # it is stopped, and a profile's cluster does not have its runs
        return
    urls = tuple(map(entry_address, found.urls))
    if urls != nodes.urls:
        nodes.urls, nodes.replicas, nodes.schedulers, nodes.others = urls, ReplicaDirectory(), [], {}
