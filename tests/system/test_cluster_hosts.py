"""The guide's cluster in five network namespaces, under load while its machines fail and its certificates expire.

With DIDA_LONG, nodes go on restarting for ten minutes.
"""

import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from datetime import timedelta
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from dida.protocols.clock import utc
from tools.harness.hosts import Hosts, Unmakeable
from tools.harness.machines import machines_on
from tools.harness.nodes import ROOT, until

pytestmark = [pytest.mark.system, pytest.mark.long]
LONG = bool(os.environ.get("DIDA_LONG"))
LIFETIME = 60 if LONG else 30
NAMES = ("host1", "host2", "host3", "gpu1", "laptop")
APP = """
import dida

@dida.operator(atomic=True)
def pay(ctx: dida.Context, number: int) -> int:
    ctx.state.update("left", int, lambda n: n - 1, default=0)
    return ctx.state.update(f"paid/{number}", int, lambda n: n + 1, default=0)

@dida.flow
async def order(flow: dida.Flow, number: int) -> int:
    await flow.sleep(0.1)
    return await flow.call(pay, number)
"""
LOAD = """
import itertools, os, sys, time
import dida

def count(tx):
    for key in ("a", "b"):
        tx.update(key, int, lambda n: n + 1, default=0)
    return tx.get("a", int)

with dida.connect(deadline=60) as d:
    runs, highest, start = {}, 0, int(time.time() * 10)
    left = d.state.get("left", int, default=0)
    for number in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count(start)):
        try:
            runs[number] = d.options(durable=True).submit("order", number).id
            print("submitted", flush=True)
            seen = d.storage.transact(count)
            assert seen > highest, f"the transaction that wrote {highest} is lost"
            highest = seen
        except dida.DidaError as problem:
            print("error", problem, flush=True)
        time.sleep(0.2)
    for number, run in runs.items():
        assert d.find(run).result(timeout=120).output == "1", number
        assert d.state.get(f"paid/{number}", int) == 1
    paid = sum(d.state.get(f"paid/{each}", int, default=0) for each in range(start, max(runs) + 100))
    assert d.state.get("left", int) == left - paid
    assert d.state.get("a", int) == d.state.get("b", int) >= highest
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    try:
        hosts = Hosts(5, 0)
    except Unmakeable as problem:
        pytest.skip(f"network namespaces can't be made here: {problem}")
    machines = machines_on(hosts, NAMES, tmp_path_factory.mktemp("hosts"))
    try:
        follow_the_guide(machines)
        yield SimpleNamespace(**machines, hosts=hosts, servers=[machines[name] for name in NAMES[:3]])
    finally:
        for machine in machines.values():
            machine.power_off()
        hosts.end()


def follow_the_guide(machines):
    part = (ROOT / "docs" / "guide" / "clusters.md").read_text().partition("## Run in containers")[0]
    config, *blocks = re.findall(r"```\w+\n(.*?)```", part, re.DOTALL)
    commands = "".join(blocks) + "laptop$ dida status --check"
    (machines["host1"].folder / "dida.toml").write_text(
        f"worker-nodes = 1\n{config}certificate-lifetime = {LIFETIME}\n"
    )
    (machines["laptop"].folder / "shop.py").write_text(APP)
    (machines["laptop"].folder / "dida.toml").write_text(f'[app]\nmodules = ["shop"]\n{config}')
    token = ""
    for name, line in re.findall(r"^(\w+)\$ +(.*)", commands, re.MULTILINE):
        if name == "web1":
            continue  # it would join as the laptop does
        text = machines[name](shlex.join(shlex.split(line, comments=True)).replace("TOKEN", token))
        if "invite" in line:
            token = re.fullmatch(r"dida join host1:10000 (\S+)", text)[1]


def prolonged(folder):
    """Return host1's admin certificate, signed again for a day. On a slow machine the original has expired by now."""
    file = folder / "host1-admin.pem"
    original = x509.load_pem_x509_certificate(file.read_bytes())
    builder = x509.CertificateBuilder(
        original.issuer,
        original.subject,
        original.public_key(),
        x509.random_serial_number(),
        original.not_valid_before_utc,
        utc() + timedelta(days=1),
        list(original.extensions),
    )
    key = load_pem_private_key((folder / "ca.key").read_bytes(), None)
    renewed = builder.sign(key, original.signature_hash_algorithm)
    file.write_bytes(file.read_bytes().replace(original.public_bytes(Encoding.PEM), renewed.public_bytes(Encoding.PEM)))
    return file


class Load:
    """A client on the laptop that submits flows and transactions, and checks them all at the end."""

    def __init__(self, laptop):
        self.laptop, self.log = laptop, laptop.root / "load.log"

    def __enter__(self):
        (self.laptop.home / "load.py").write_text(LOAD)
        with self.log.open("w") as output:
            program = ["sh", "-c", 'cd ~ && exec "$@"', "sh", sys.executable, "load.py"]
            self.process = self.laptop.popen(program, stdout=output, stderr=subprocess.STDOUT)
        self.goes_on()
        return self

    def goes_on(self):
        before = self.log.read_text().count("submitted")
        until("more flows are submitted", lambda: self.log.read_text().count("submitted") > before + 5, 90)

    @property
    def errors(self):
        return [line for line in self.log.read_text().splitlines() if line != "submitted"]

    def __exit__(self, kind, *rest):
        with self.process:
            (self.laptop.home / "stop").touch()
            if kind is not None:
                self.process.kill()
            status = self.process.wait(180)
        (self.laptop.home / "stop").unlink()
        print(f"{self.log.read_text().count('submitted')} flows, errors: {self.errors}")  # noqa: T201
        assert kind is not None or status == 0, self.errors


@pytest.mark.release
@pytest.mark.smoke
@pytest.mark.timeout(900)
def test_machines_fail_and_nothing_is_lost(cluster):
    laptop, (first, second, third) = cluster.laptop, cluster.servers
    with Load(laptop) as load:
        for machine in (*cluster.servers, cluster.gpu1) if LONG else (first,):
            machine.power_off()
            laptop.becomes(f"degraded: the machine {machine.name} does not answer")
            load.goes_on()
            machine("up --detach")
            laptop.becomes("healthy")

        first.power_off()
        old = shutil.copytree(first.folder, first.root / "old")
        shutil.rmtree(first.folder)
        first.folder.mkdir()
        shutil.copy(old / "dida.toml", first.folder)
        assert "is running already" in first.refused("up --detach")
        first(f"{third('invite --role server')} --detach")
        laptop.becomes("healthy")
        status, text = second.run(f"--tls {prolonged(old / '.dida/cluster')} status --url host3:10000")
        assert status != 0 and "removed" in text, text

        for machine in (*cluster.servers, cluster.gpu1):
            machine.power_off()
        laptop.becomes("down")
        time.sleep(LIFETIME)  # every certificate expires
        for machine in (cluster.gpu1, *reversed(cluster.servers)):
            machine("up --detach")
        laptop.becomes("healthy", seconds=90)
        load.goes_on()


def test_certificates_renew_while_nodes_restart(cluster):
    ends = time.monotonic() + (600 if LONG else 2 * LIFETIME)
    machines = itertools.cycle([*cluster.servers, cluster.gpu1])
    with Load(cluster.laptop) as load:
        while time.monotonic() < ends:
            machine = next(machines)
            os.kill(cluster.laptop.nodes()[f"{machine.name}-w1"]["pid"], signal.SIGKILL)
            machine("restart")
            cluster.laptop.becomes("healthy")
    assert load.errors == []
