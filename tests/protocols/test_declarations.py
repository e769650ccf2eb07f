"""What the code declares is there: a method for each verb, and the methods of each interface."""

import re
from importlib import import_module

import pytest
from zope.interface.verify import verifyClass

from dida.interfaces import IOperator, IStorage
from dida.machine.pcs.node import PcsNode
from dida.protocols.line_server import LineServer
from dida.protocols.monitor.recorder import Recorder
from dida.scheduler.server.node import SchedulerNode
from dida.storage.server.node import StorageNode
from dida.worker.server.node import WorkerNode
from tools.harness.nodes import ROOT


@pytest.mark.parametrize("node", [StorageNode, WorkerNode, SchedulerNode, PcsNode])
def test_each_verb_has_a_method_of_its_name(node):
    methods = {name for owner in (node, LineServer, Recorder) for name in dir(owner)}
    assert [verb for verb in node.vocabulary if f"cmd_{verb.replace('-', '_')}" not in methods] == []


def implementers():
    declaration = re.compile(r"(?m)^@implementer\((IStorage|IOperator)\)\n(?:@.*\n)*class (\w+)")
    for path in sorted([*ROOT.glob("dida/**/*.py"), *ROOT.glob("operators/**/*.py")]):
        for interface, name in declaration.findall(path.read_text()):
            yield ".".join(path.relative_to(ROOT).with_suffix("").parts), name, interface


def test_each_implementer_has_the_methods_of_its_interface():
    found = list(implementers())
    assert {interface for _, _, interface in found} == {"IStorage", "IOperator"}
    for module, name, interface in found:
        verifyClass({"IStorage": IStorage, "IOperator": IOperator}[interface], getattr(import_module(module), name))
