"""Deployment across network namespaces, where each host has its own directories."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.bundles import release
from tools.harness.hosts import Hosts, Unmakeable
from tools.harness.nodes import TWISTD, environment, until

pytestmark = [pytest.mark.system, pytest.mark.long]
LOAD = """
import json, os, sys, dida
with dida.connect("10.77.0.1:2000", "10.77.0.2:2000", deadline=30) as d:
    inputs = iter(lambda: "stop" * os.path.exists("stop"), "stop")
    for run in d.options(durable=sys.argv[1] == "durable").map(inputs, ["tag"] * 4, 8):
        print(json.dumps([run.reason or run.output, [step["worker"] for step in run.steps]]), flush=True)
"""
POST = """
import http.client
connection = http.client.HTTPConnection("10.77.0.1", 8080)
connection.request("POST", "/v1/deployments/clear")
print(connection.getresponse().read())
"""


class Site:
    def __init__(self, hosts, folder, stack):
        self.hosts, self.folder, self.stack = hosts, folder, stack

    def _on(self, number, words, more):
        (home := self.folder / f"host{number}").mkdir(exist_ok=True)
        command = ["ip", "netns", "exec", self.hosts.name(number), *words]
        return {"args": command, "cwd": home, "env": environment({"TMPDIR": str(home), **more})}

    def start(self, number, name, *words, **more):
        with (self.folder / name).open("w") as out, (self.folder / f"{name}.err").open("w") as err:
            process = self.stack.enter_context(
                subprocess.Popen(**self._on(number, words, more), stdout=out, stderr=err)
            )
        self.stack.callback(process.kill)
        return process

    def node(self, number, kind, id, options):
        return self.start(number, id, *TWISTD, "-n", f"dida-{kind}", "--id", id, *options.split())

    def python(self, number, *words, **more):
        done = subprocess.run(**self._on(number, [sys.executable, *words], more), capture_output=True, text=True)
        return done.stdout + done.stderr

    def dida(self, number, line, **more):
        return self.python(number, "-m", "dida.cli.main", *line.split(), **more)


@pytest.fixture
def site(tmp_path):
    try:
        hosts = Hosts(3, 0)
    except Unmakeable as problem:
        pytest.skip(f"network namespaces can't be made here: {problem}")
    with ExitStack() as stack:
        stack.callback(hosts.end)
        yield Site(hosts, tmp_path, stack)


def test_deploy_and_rollback_under_load_fail_no_run_and_mix_no_versions(site, tmp_path):
    tls = tmp_path / "host1" / "tls"
    for line in ("init", "issue admin root", "issue runner app"):
        site.dida(1, f"ca {line}")
    admin, runner = ({"DIDA_TLS": str(tls / f"{name}.pem")} for name in ("root", "app"))

    def node(number, kind, id, port, options):
        site.dida(1, f"ca issue {kind} {id} --host 10.77.0.{number}")
        return site.node(number, kind, id, f"--url 10.77.0.{number}:{port} --tls {tls} {options}")

    def worker(number):
        node(number, "worker", f"w{number}", 4001, "--scheduler 10.77.0.1:2000 --scheduler 10.77.0.2:2000")

    def lines(name):
        return [json.loads(line) for line in (tmp_path / name).read_text().split("\n")[:-1]]

    def all_run(version, workers):
        def seen(name):
            return {id for output, ids in lines(name)[-30:] if output.startswith(version) for id in ids}

        until(f"all run {version}", lambda: len(seen("plain")) == len(seen("durable")) == workers, 40)

    members = " ".join(f"--storage {n}=s{n}@10.77.0.{n}:5001" for n in (1, 2, 3))
    for n in (1, 2, 3):
        node(n, "storage", f"s{n}", 5001, f"--replica {n} --membership majority {members}")
    leader, _ = (node(n, "scheduler", f"sc{n}", 2000, members) for n in (1, 2))
    worker(1)
    worker(2)
    until("there are workers", lambda: "w2" in site.dida(3, "workers --url 10.77.0.1:2000", **runner))
    for version in ("v1", "v2", "v3"):
        release(tmp_path / "host3", version, ballast=200_000)
    assert "admin" in site.dida(3, "deploy v1 --url 10.77.0.1:2000", **runner)
    assert site.dida(3, "deploy v1 --url 10.77.0.1:2000", **admin).startswith("deployed ")
    loads = [site.start(3, kind, sys.executable, "-c", LOAD, kind, **runner) for kind in ("plain", "durable")]
    all_run("v1", 2)
    worker(3)
    for change, version in (("v2", "v2"), ("--rollback", "v1"), ("v3", "v3")):
        assert "files)" in site.dida(3, f"deploy {change} --url 10.77.0.2:2000", **admin)
        all_run(version, 3)
    leader.kill()
    assert "rolled back" in site.dida(3, "deploy --rollback --url 10.77.0.2:2000", **admin)
    all_run("v1", 3)
    (tmp_path / "host3" / "stop").touch()
    assert [load.wait(30) for load in loads] == [0, 0]
    for kind in ("plain", "durable"):
        assert {output for output, _ in lines(kind)} == {"v1 v1 v1 v1", "v2 v2 v2 v2", "v3 v3 v3 v3"}


def test_without_tls_no_node_deploys_for_a_remote_caller(site, tmp_path):
    """The leader is on loopback, and so are the connections to it from the standby and the gateway."""
    storage = "--storage 1=s1@localhost:5001"
    site.node(1, "storage", "s1", "--url localhost:5001 --replica 1")
    site.node(1, "scheduler", "sc1", f"--url localhost:2001 {storage}")
    site.node(1, "worker", "w1", "--url localhost:4001 --scheduler localhost:2001")
    folder = release(tmp_path, "v1")
    until("it is deployed", lambda: site.dida(1, f"deploy {folder} --url localhost:2001").startswith("deployed "))
    site.node(1, "scheduler", "sc2", f"--url 10.77.0.1:2000 --insecure-network {storage}")
    site.node(1, "http", "g1", "--url 10.77.0.1:8080 --insecure-network --scheduler localhost:2001")
    for url in ("10.77.0.1:2000", "10.77.0.1:8080"):
        until("it replies", lambda url=url: "current" in site.dida(2, f"deploy --list --url {url}"))
        for change in (folder, "--clear"):
            assert "loopback only" in site.dida(2, f"deploy {change} --url {url}")
    assert "loopback only" in site.python(2, "-c", POST)
    assert "current" in site.dida(1, "deploy --list --url localhost:2001")
