"""Deployed code on real processes: what reaches the workers, what is refused, and what survives."""

import json
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

import dida
from dida.errors import BadRequest, NoSuchOperator, Unavailable
from dida.storage.disk import archive
from dida.worker.server.bundles import MAX_IDLE_VERSIONS
from tests.support.bundles import release
from tests.support.engines import cluster_of
from tools.harness.nodes import NodeProcess, environment, free_port, until

pytestmark = [pytest.mark.system, pytest.mark.essential]
CLOSING = """
@dida.resource
def pool():
    yield __file__
    Path("{}").touch()

@dida.operator
def where():
    return pool()
"""


class Cluster:
    def __init__(self, folder):
        self.folder, self.nodes = folder, {}
        self.ports = {id: free_port() for id in ("s1", "sc1", "w1", "w2", "g1")}
        self.url = f"localhost:{self.ports['sc1']}"
        release(folder, "own")

    def start(self, *ids, more=None):
        options = {
            "s1": "dida-storage --replica 1 --data s1",
            "sc1": f"dida-scheduler --data sc1 --storage 1=s1@localhost:{self.ports['s1']}",
            "w1": f"dida-worker --scheduler {self.url} --operators own",
            "w2": f"dida-worker --scheduler {self.url}",
            "g1": f"dida-http --scheduler {self.url}",
        }
        for id in ids:
            words = f"{options[id]} --id {id} --url localhost:{self.ports[id]}".split()
            self.nodes[id] = NodeProcess(*words, folder=self.folder, port=self.ports[id], more=more)
        for id in sorted(set(ids) - {"g1"}):
            self.nodes[id].wait_ready()
            if id[0] == "w":
                until("it has registered", lambda id=id: id in self.nodes["sc1"].status()["alive"])

    def kill(self, *ids):
        for id in ids or list(self.nodes):
            self.nodes[id].kill()
            assert "ended in a bug" not in self.nodes.pop(id).output

    def cli(self, *words):
        command = [sys.executable, "-m", "dida.cli.main", *map(str, words), "--url", self.url]
        return subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, text=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = Cluster(tmp_path_factory.mktemp("deployed"))
    try:
        made.start("s1", "sc1", "w1", more={"HAS_LIBRARY": "yes"})
        yield made
    finally:
        made.kill()


@pytest.fixture
def d(cluster):
    with dida.connect(cluster.url) as client:
        yield client


def held(client, gate):
    """Start a run that stops between its first and last step until the file `gate` exists."""
    run = client.run(str(gate), ["tag", "hold", "tag"])
    until("it is held", gate.with_suffix(".held").exists)
    return run


def test_runs_keep_their_version_across_deploy_rollback_and_clear(cluster, d, tmp_path):
    own = held(d, tmp_path / "a")
    first = d.deploy(release(tmp_path, "v1"))
    plain, durable = held(d, tmp_path / "b"), held(d.options(durable=True), tmp_path / "c")
    second = d.deploy(release(tmp_path, "v2"))
    for name in "abc":
        (tmp_path / name).touch()
    assert [run.result().output for run in (own, plain, durable)] == ["own own own", "v1 v1 v1", "v1 v1 v1"]
    assert d.call("only_v2") == d.call("isolated") == "v2"
    assert {each.operator: each.workers for each in d.operators() if each.signature}["only_v2"] == ["w1"]
    with pytest.raises(NoSuchOperator):
        d.call("only_own")
    assert (d.rollback().version, d.call("tag")) == (first.version, "v1")
    assert [(each.version, each.current) for each in d.deployments()[:2]] == [
        (second.version, False),
        (first.version, True),
    ]
    (cluster.folder / "own" / "ops.py").touch()
    until("the edit is noticed", lambda: "shadows it" in str(cluster.nodes["sc1"].status()["notes"]))
    assert "shadows it" in cluster.cli("run", "", "tag").stderr
    assert (d.clear_deployment().version, d.call("only_own")) == (None, "own")


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("def broken(:", "ops.py line"),
        ("import no_such_library", "on w1: ops.py line .*no_such_library"),
        ("os._exit(3)", "exit status 3"),
    ],
)
def test_broken_code_changes_nothing(d, tmp_path, text, why):
    before = d.deployments(), d.call("tag")
    with pytest.raises(BadRequest, match=why):
        d.deploy(release(tmp_path, "bad", text))
    assert (d.deployments(), d.call("tag")) == before


def test_the_command_applies_dida_toml(cluster, d, tmp_path):
    (tmp_path / "dida.toml").write_text("[queues.mail]\nconcurrency = 2\n")
    done = cluster.cli("deploy", release(tmp_path, "v3"))
    assert done.returncode == 0, done.stderr
    assert d.options(queue="mail").call("tag") == "v3"
    assert done.stdout.split()[1] in cluster.cli("deploy", "--list").stdout


def test_the_command_names_both_files_of_a_duplicate(cluster, d, tmp_path):
    (folder := release(tmp_path, "v3")).joinpath("old").mkdir()
    (folder / "old/ops.py").write_text("import dida\n@dida.operator\ndef tag(): return 'old'")
    done = cluster.cli("deploy", folder)
    assert (done.returncode, d.call("tag")) == (0, "v3")
    assert "warning: tag is defined in ops.py and old/ops.py" in done.stderr


@pytest.mark.release
@pytest.mark.smoke
def test_thousands_of_files_keep_their_signatures(d, tmp_path):
    for number in range(2500):
        text = f"import dida\n@dida.operator\ndef op{number}(name: str, count: int = 1) -> str: return name"
        (tmp_path / f"op{number}.py").write_text(text)
    d.deploy(tmp_path)
    assert [each.signature for each in d.operators()] == ["(name: str, count: int = 1) -> str"] * 2500
    assert d.call("op2499", name="a") == "a"


@pytest.mark.long
def test_through_the_gateway(cluster, d, tmp_path):
    cluster.start("g1")
    until("it listens", lambda: "starting on" in cluster.nodes["g1"].output)
    url = f"http://localhost:{cluster.ports['g1']}"

    def ask(path, body=None):
        request = urllib.request.Request(f"{url}/v1/deployments{path}", body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request) as response:
            return json.load(response)

    with dida.connect(url) as relayed:
        first = relayed.deploy(release(tmp_path, "v4", ballast=9 * 2**20))
    ask("", json.dumps({"files": {"a.py": "import dida\n@dida.operator\ndef tag(): return 5"}}).encode())
    assert d.call("tag") == 5
    assert ask("/rollback", b"")["version"] == ask("")["current"] == first.version
    assert ask("/clear", b"") == {"version": None}


@pytest.mark.long
def test_a_late_worker_that_lacks_a_library_passes_its_steps_on(cluster, d, tmp_path):
    folder = release(tmp_path, "v5", "if 'HAS_LIBRARY' not in os.environ: import library")
    d.deploy(folder)
    cluster.start("w2")
    assert {each.output for each in d.map([""] * 20, ["tag"])} == {"v5"}
    assert cluster.nodes["w2"].status()["passed_on"]
    with pytest.raises(BadRequest, match=r"on w2: .*library"):
        d.deploy(folder)
    cluster.kill("w2")


@pytest.mark.long
def test_an_engine_gets_the_data_files(cluster, d, tmp_path, request):
    request.addfinalizer((engine := cluster_of("dask", tmp_path)).end)
    d.deploy(release(tmp_path, "v6", "@dida.operator(engine='dask')\ndef remote(): return data.version()"))
    with pytest.raises(NoSuchOperator, match="--engine dask"):
        d.call("remote")
    cluster.start("w2", more={"DIDA_ENGINES": f"dask={engine.address}", **engine.variables})
    until("it is connected", lambda: cluster.nodes["w2"].status()["engines"] == {"dask": "connected"})
    assert d.call("remote") == "v6"
    cluster.kill("w2")


@pytest.mark.long
def test_a_worker_removes_idle_versions_and_downloads_them_again(cluster, d, tmp_path):
    d.deploy(release(tmp_path, "old", CLOSING.format(tmp_path / "closed")))
    flow, file = d.submit("waits"), Path(d.call("where"))
    until("the flow waits", lambda: flow.status().phase == "waiting")
    for number in range(MAX_IDLE_VERSIONS + 1):
        d.deploy(release(tmp_path, f"v{number}"))
    until("its resource is closed", (tmp_path / "closed").exists)
    assert not file.exists()
    cluster.nodes["sc1"].ask(f"signal {flow.id} go 1")
    assert flow.result(20).output == "old old old"


@pytest.mark.long
def test_an_adopted_run_keeps_its_version(cluster, d, tmp_path):
    d.deploy(release(tmp_path, "v1"))
    run = held(d, tmp_path / "gate")
    d.deploy(release(tmp_path, "v2"))
    cluster.kill("sc1")
    shutil.rmtree(cluster.folder / "sc1")
    cluster.start("sc1")
    until("it is adopted", lambda: cluster.nodes["sc1"].status()["adopted"])
    cluster.kill("w1")
    (tmp_path / "gate").touch()
    cluster.start("w1")
    assert run.result(30).output == "v1 v1 v1"


def test_everything_is_killed_and_the_storage_comes_back_last(cluster, d, tmp_path):
    d.deploy(release(tmp_path, "v1"))
    flow = d.submit("waits")
    runs = held(d, tmp_path / "a"), held(d.options(durable=True), tmp_path / "b")
    until("the flow waits", lambda: flow.status().phase == "waiting")
    d.deploy(release(tmp_path, "v2"))
    cluster.kill()
    for name in "ab":
        (tmp_path / name).touch()
    cluster.start("sc1", "w1")
    with dida.connect(cluster.url, deadline=0.3) as impatient, pytest.raises(Unavailable):
        impatient.submit("tag")
    cluster.start("s1")
    assert d.call("only_v2") == "v2"
    d.deploy(release(tmp_path, "v3"))
    for each in (flow, new := d.submit("waits")):
        assert cluster.nodes["sc1"].ask(f"signal {each.id} go 1").startswith("ok")
    assert [run.result(30).output for run in (*runs, flow, new)] == ["v1 v1 v1"] * 3 + ["v3 v3 v3"]


@pytest.mark.long
def test_a_backup_brings_back_queued_runs_schedules_and_code(cluster, d, tmp_path):
    d.deploy(release(tmp_path, "v1"))
    d.deploy(release(tmp_path, "v2", ballast=300_000))
    d.set_queue("later")
    d.pause_queue("later")
    runs = [d.options(queue="later").submit("tag").id for _ in range(20)]
    d.set_schedule("often", str(tmp_path / "tick"), ["hold"], every=0.5, queue="later")
    archive.backup(cluster.folder / "s1", tmp_path / "backup")
    cluster.kill()
    for gone in (cluster.folder / "s1", cluster.folder / "sc1", tmp_path / "v1", tmp_path / "v2"):
        shutil.rmtree(gone)
    archive.restore(tmp_path / "backup", cluster.folder / "s1", None, None)
    cluster.start("s1", "sc1", "w2")
    (tmp_path / "tick").touch()
    with dida.connect(cluster.url) as restored:
        assert {queue.name: queue.queued for queue in restored.queues()}["later"] >= len(runs)
        restored.resume_queue("later")
        assert {restored.find(run).result(20).output for run in runs} == {"v2"}
        for _ in range(2):
            until("the schedule fires", (tmp_path / "tick.held").exists)
            (tmp_path / "tick.held").unlink()
        restored.rollback()
        assert restored.call("tag") == "v1"
