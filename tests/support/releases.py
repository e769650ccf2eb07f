"""The source trees of earlier releases, from the git history, and daemons that run them."""

import subprocess
import sys
from collections import defaultdict

from tools.harness.nodes import ROOT, NodeProcess, free_port

PREVIOUS_COMMIT = "985e4b0b"
"""Release 0.14.0, from which a rolling upgrade works."""
REFUSED_COMMIT = "5a4af63a"
"""Release 0.13.0, whose nodes are refused."""


def install_package(commit, folder):
    """Put what the nodes of a release need into `folder`, compile it, and return `folder`."""
    command = ["git", "-C", ROOT, "archive", commit, "dida", "operators", "twisted"]
    archive = subprocess.run(command, capture_output=True, check=True)
    subprocess.run(["tar", "x", "-C", folder], input=archive.stdout, check=True)
    subprocess.run([sys.executable, "-m", "compileall", "-q", folder], check=True)
    return folder


class Nodes:
    """Daemons of any release. Each id keeps its port."""

    def __init__(self, folder):
        self._started = []
        self._folder = folder
        self._ports = defaultdict(free_port)

    def url(self, id):
        return f"127.0.0.1:{self._ports[id]}"

    def start(self, role, id, options="", tree=ROOT):
        words = f"--id {id} --url {self.url(id)} {options}".split()
        more = {"PYTHONPATH": str(tree)}
        self._started.append(NodeProcess(f"dida-{role}", *words, folder=self._folder, port=self._ports[id], more=more))
        return self._started[-1]

    def storage(self, number, tree=ROOT, options=""):
        first = f"--storage 1=s1@{self.url('s1')}" if number > 1 else ""
        return self.start("storage", f"s{number}", f"--replica {number} {first} {options}", tree)

    def scheduler(self, id, tree=ROOT):
        return self.start("scheduler", id, f"--storage 1=s1@{self.url('s1')} --failover", tree)

    def worker(self, id, tree=ROOT):
        return self.start("worker", id, f"--scheduler {self.url('sc1')} --operators operators", tree)

    def close(self):
        for node in self._started:
            node.ask_to_end()
        for node in self._started:
            node.end()
