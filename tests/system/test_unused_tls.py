"""DIDA's own processes load no TLS library that they do not use, while users' code gets all of Twisted."""

from pathlib import Path

import pytest

from tests.support.apps import write
from tools.harness.machines import Machine

pytestmark = pytest.mark.system

PROBE = """
import dida

@dida.task
def has_tls(text: str) -> bool:
    from twisted.internet import endpoints, interfaces, reactor

    return interfaces.IReactorSSL.providedBy(reactor) and endpoints.TLSMemoryBIOFactory is not None
"""


@pytest.mark.parametrize(
    ("settings", "file", "nodes_with_tls"),
    [("[app]\nmodules = ['probe']", "probe.py", 0), ("", "operators/probe.py", 1)],
)
def test_only_a_process_with_users_code_loads_the_tls_libraries(tmp_path, settings, file, nodes_with_tls):
    machine = Machine(tmp_path, prefix=["env"])  # a template would have imported Twisted
    write(machine.folder, {"dida.toml": f"storage-nodes = 1\nworker-nodes = 1\n{settings}", file: PROBE})
    try:
        machine("up --detach")
        assert machine("run x has_tls") == "true"
        folders = [Path(f"/proc/{pid}") for pid in machine.processes()]
        own = [each for each in folders if "dida.worker.runner" not in (each / "cmdline").read_text()]
        assert len(own) >= 6
        assert sum("cryptography" in (each / "maps").read_text() for each in own) == nodes_with_tls
    finally:
        machine.power_off()
