"""Real clusters: where steps with needs run, and what a worker says about a cluster that cannot run them."""

import ssl
import subprocess
import sys
from contextlib import ExitStack

import pytest

import dida
from tests.support.engines import CONNECTED, cluster_of
from tests.system.support.engine_needs import state
from tools.harness.nodes import environment, free_port, until
from tools.harness.secured import SECURED
from tools.harness.systems import DurableSystem

pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(SECURED, reason="workers with TLS refuse a cluster without")]

OPERATORS = """
import os, time
import dida

@dida.operator(engine="ENGINE", cores=2, memory="200MB")
def large() -> int:
    return os.getpid()

@dida.operator(engine="ENGINE", gpus=1, resources={"licence": 1})
def exclusive(ctx: dida.Context) -> int:
    users = ctx.state.update("users", int, lambda n: n + 1, default=0)
    time.sleep(0.1)
    ctx.state.update("users", int, lambda n: n - 1)
    return users

@dida.operator(engine="ENGINE", timeout=20, resources={"licence": 0.5})
def meet(ctx: dida.Context, count: int) -> None:
    os.makedirs(f"FOLDER/met/{ctx.run}")
    while len(os.listdir("FOLDER/met")) < count:
        time.sleep(0.05)

@dida.flow
async def crowd(flow: dida.Flow, count: int) -> None:
    await flow.options(queue="cluster").map(meet, [count] * count)

class Game:
    engine = "ENGINE"
    cores, memory, gpus, resources, needs = 999, [], 9, {"wood": 5}, {"food": 1}

    def configure_storage(self, storage): pass
    def process_record(self, meta, input, previous_output): return "played"

class Greedy(Game):
    timeout = 3600
    needs = dida.Needs(gpus=8)
"""
OTHER_VERSION = """
import distributed.versions
real = distributed.versions.get_package_info
distributed.versions.get_package_info = lambda names: real(names) | {"distributed": "1.2"}
"""


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


def prepare(stack, folder, cluster):
    stack.callback(cluster.end)
    (folder / "operators").mkdir()
    (folder / "operators/mine.py").write_text(OPERATORS.replace("ENGINE", cluster.name).replace("FOLDER", str(folder)))
    return {"DIDA_ENGINES": f"{cluster.name}={cluster.address}", **cluster.variables}


def client_of(stack, folder, cluster):
    system = DurableSystem(folder, "s1 w1 sc1", prepare(stack, folder, cluster), worker="--threads=1")
    return stack.enter_context(stack.enter_context(system).connect())


def check_needs(d, cluster):
    greedy = d.submit("Greedy")
    assert [run.value(60) for run in [d.submit("exclusive") for _ in range(3)]] == [1, 1, 1]
    assert d.call("Game") == "played"
    d.call("crowd", 3)  # more at once than the worker has threads
    with pytest.raises(dida.RunFailed, match=rf"no {cluster.name} worker has gpus=8 \(the most is gpus=1\)"):
        greedy.value(20)
    cluster.end()
    until("status notices the dead cluster", lambda: not state(d).startswith("connected"))


@pytest.mark.release
def test_dask(stack, tmp_path):
    cluster = cluster_of("dask", tmp_path, workers=0)
    d = client_of(stack, tmp_path, cluster)
    until("it is reached", lambda: state(d) == "connected, but the cluster has no workers", 30)
    early = d.submit("large")
    cluster.add_worker("--nthreads=3", "--resources=GPU=1,licence=2")
    assert early.value(60) == cluster.workers[0].pid
    cluster.add_worker("--nthreads=1")
    until("it has joined", lambda: (tmp_path / "dask-worker.output").read_text().count("Registered to") == 2)
    assert {run.value(60) for run in [d.submit("large") for _ in range(12)]} == {cluster.workers[0].pid}
    d.set_queue("cluster", concurrency=100)
    check_needs(d, cluster)


@pytest.mark.long
@pytest.mark.parametrize("changed", ["", "identity", "update_graph"])
def test_another_version_of_dask(stack, tmp_path, changed):
    (site := tmp_path / "site").mkdir()
    patch = OTHER_VERSION + (f"distributed.Scheduler.{changed} = lambda self, other_arguments: None" if changed else "")
    (site / "sitecustomize.py").write_text(patch)
    cluster = cluster_of(
        "dask", tmp_path, workers=1, before=["env", f"PYTHONPATH={site}:{environment()['PYTHONPATH']}"]
    )
    d = client_of(stack, tmp_path, cluster)
    until("it is named", lambda: "distributed 1.2, this worker has Python" in state(d), 30)
    if changed == "update_graph":  # a probe needs a Dask worker
        until("it is refused", lambda: "install the same" in state(d))
    if not changed:
        assert d.call("Game") == "played"
    else:
        with pytest.raises(dida.RunFailed, match=r"distributed 1\.2, this worker has .*: install the same"):
            d.submit("Game").value(20)


@pytest.mark.long
def test_ray_with_tls(stack, tmp_path):
    pem, names = tmp_path / "ray.pem", "subjectAltName=DNS:localhost,IP:127.0.0.1"
    request = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ray -addext {names} -keyout -"
    pem.write_bytes(subprocess.run(request.split(), check=True, capture_output=True).stdout)
    tls = {"RAY_USE_TLS": "1"} | {f"RAY_TLS_{name}": str(pem) for name in ("SERVER_CERT", "SERVER_KEY", "CA_CERT")}
    cluster = cluster_of("ray", tmp_path, options='--num-gpus=1 --resources={"licence":2}', more=tls)
    variables, port = environment(prepare(stack, tmp_path, cluster)), free_port()
    (tmp_path / "dida.toml").write_text("storage-nodes = 1\nworker-nodes = 1\n[worker]\nthreads = 1\n")

    def command(*words):
        subprocess.run([sys.executable, "-m", "dida.cli.main", *words], cwd=tmp_path, env=variables, check=True)

    command("up", "--tls", "--detach", f"--ports={free_port()}", f"--http={port}")
    stack.callback(command, "down")
    command("queue", "set", "cluster", "--concurrency=100")
    d = stack.enter_context(dida.connect(f"localhost:{port}", tls=str(tmp_path / ".dida/tls/me.pem")))
    until("it is reached", lambda: state(d) == "connected", CONNECTED)
    assert ssl.get_server_certificate(("127.0.0.1", int(cluster.address.rpartition(":")[2]))) in pem.read_text()
    assert d.call("large")
    check_needs(d, cluster)
