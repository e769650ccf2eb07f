"""`dida up --local`."""

import os
import select
import socket
import subprocess
import sys

import pytest
from click.testing import CliRunner

from dida import connect
from dida.cli.down import down
from dida.cli.local import up
from dida.cli.output import CONSOLE
from dida.client.sending import shared
from dida.errors import Unavailable, UserError
from dida.machine.cluster.standing import require_local_urls, require_local_variables
from dida.machine.project.locate import locate
from dida.machine.project.state import claim
from dida.supervisor.layout import FreePorts, on_one_machine
from dida.supervisor.local_system import kept_apart
from dida.supervisor.settings import settings
from dida.worker.runner.code.integration import LOCAL_NODES
from tools.harness.nodes import free_port

NODES = ["http://localhost:2001"]
PROJECT = """
data = "production/data"
blobs = "{root}/production/blobs"
worker-nodes = 1
[cluster]
servers = ["localhost"]
[backup]
to = "{root}/production/backups"
[storage]
write-concern = 2
[gateway]
public-certificate = "production/fullchain.pem"
[app]
modules = ["shop"]
[schedules.often]
every = 0.1
input = "o2"
operators = ["charge"]
"""
SHOP = """
import dida

def alert(failure):
    return f"{failure.type_name} for {failure.input}"

@dida.operator(on_failure=alert)
def charge(order: str):
    raise ConnectionError
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A project whose user has joined its cluster as a client. Nothing may connect to that cluster."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {**os.environ, "HOME": str(tmp_path)})
    (tmp_path / "dida.toml").write_text(PROJECT.format(root=tmp_path))
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / ".dida").mkdir()
    (tmp_path / ".config/dida").mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as cluster:
        (tmp_path / ".config/dida/profile.toml").write_text(f'url = "127.0.0.1:{cluster.getsockname()[1]}"')
        yield tmp_path
        assert select.select([cluster], [], [], 0)[0] == []
    assert not (tmp_path / "production").exists()


def local_system(root):
    project = settings({"local": True})
    return kept_apart(root / ".dida", project, on_one_machine(project, FreePorts(free_port(), [])), CONSOLE)


@pytest.mark.parametrize("url", ["dida://a,b", "localhost:2002", "dida://;dida://a:2001", "redis://:s3cret@a/0"])
def test_a_url_that_points_elsewhere_is_refused(url):
    require_local_urls("broker_url", ["", "dida://", "dida://localhost:2001//"], NODES, "change it")
    with pytest.raises(UserError, match="broker_url points to") as raised:
        require_local_urls("broker_url", [url], NODES, "change it")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("name", ["DIDA_URL", "DIDA_TOKEN"])
def test_the_variables_of_a_cluster_are_refused(name):
    with pytest.raises(UserError, match=f"{name} .* unset it"):
        require_local_variables({name: "a"}, NODES)


def test_clients_do_not_find_the_cluster_while_the_nodes_start_or_stop(project):
    with local_system(project):
        assert locate([], None, url_variable=False).is_local
    assert locate([], None, url_variable=False).source == "profile"


def test_the_settings_name_no_place_of_the_cluster(project):
    assert "production/" not in repr(settings({"local": True}))


def test_a_url_in_the_env_file_is_refused(project):
    (project / "dida.toml").write_text('[app]\nmodules = ["shop"]\nenv-file = ".env"')
    (project / ".env").write_text("DIDA_URL=dida://a")
    with pytest.raises(UserError, match=r"DIDA_URL in \S*env points to"), local_system(project):
        pass


def test_a_web_server_that_outlives_the_local_system_does_not_turn_to_the_cluster(project, monkeypatch):
    def find_nothing(*arguments):
        raise Unavailable("no node answers")

    monkeypatch.setattr(shared, "_find_nodes", find_nothing)
    destination = shared.Destination((), 1.0, "", "", "broker_url", str(project))
    with local_system(project):
        del os.environ["DIDA_URL"]  # the web server is not a child of dida up
        with pytest.raises(Unavailable, match="no node answers"):
            shared._connect(destination)
    with pytest.raises(Unavailable, match="--local has stopped"):
        shared._connect(destination)


@pytest.mark.system
def test_a_broker_elsewhere_is_refused_before_any_node_starts(project):
    pytest.importorskip("celery", reason="make lowest has no Celery")
    (project / "dida.toml").write_text('[app]\ncelery = "shop:app"')
    (project / "shop.py").write_text("import celery\napp = celery.Celery(broker='memory://')")
    with pytest.raises(UserError, match="broker_url points to 'memory://'"), local_system(project):
        pass


@pytest.mark.system
def test_a_clusters_project_runs_by_itself(project):
    def dida(*words):
        line = [sys.executable, "-m", "dida.cli.main", *words]
        return subprocess.run(line, capture_output=True, text=True, env=os.environ, timeout=100, check=False)

    started = dida("up", "--local", "--detach", f"--ports={free_port()}")
    try:
        assert started.returncode == 0, started.stderr
        assert "using the local system" in dida("run", "o1", "charge").stderr
        with connect() as d:
            assert [each.paused for each in d.schedules()] == [True]
            hook, _ = d.runs().runs
            assert d.find(hook.run).value() == "ConnectionError for o1"
    finally:
        dida("down")
    assert (project / ".dida/local/blobs").is_dir()
    assert locate([], None).source == "profile"


@pytest.mark.parametrize("is_local", [True, False])
def test_a_killed_local_system_is_remembered_until_another_kind_starts(tmp_path, monkeypatch, is_local):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dida.cli.local.claim", lambda folder: claim(folder).close())
    monkeypatch.setattr("dida.supervisor.pcs_process.end_leftovers", lambda logs: sys.exit(42))
    (tmp_path / "dida.toml").touch()
    marker = tmp_path / ".dida/local.json"
    marker.parent.mkdir()
    marker.touch()
    assert CliRunner().invoke(up, ["--local"] if is_local else []).exit_code == 42
    assert marker.exists() == is_local


def test_a_refused_restart_keeps_clients_from_the_cluster(tmp_path, monkeypatch):
    def refuse(*_):
        raise UserError("the broker points elsewhere")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr("dida.supervisor.local_system._check_frameworks", refuse)
    marker = tmp_path / ".dida/local.json"
    marker.parent.mkdir()
    marker.touch()
    project = settings({"local": True}, None)
    layout = on_one_machine(project, FreePorts(project.ports, []))
    with pytest.raises(UserError, match="elsewhere"), kept_apart(marker.parent, project, layout, CONSOLE):
        pass
    assert marker.exists()


def test_down_advises_restarting_a_killed_local_system(project):
    (project / ".dida/local.json").touch()
    assert "dida up --local" in str(CliRunner().invoke(down).exception)


def test_up_without_the_tls_packages_advises_a_local_system(project, monkeypatch):
    (project / "dida.toml").write_text('data = "data"\n[cluster]\nservers = ["localhost"]')
    monkeypatch.setitem(sys.modules, "service_identity", None)
    with pytest.raises(UserError, match=r"pip install service_identity.*dida up --local"):
        CliRunner().invoke(up, catch_exceptions=False)


@pytest.mark.parametrize(
    ("backend", "is_refused"),
    [
        ("redis://:s3cret@cache.invalid:6379/0", True),
        ("sentinel://localhost;sentinel://cache.invalid", True),
        ("db+postgresql://shop:s3cret@db.invalid/shop", True),
        ("azureblockblob://AccountName=shop;AccountKey=s3cret", True),
        ("redis://:s3cret@localhost:6379/0", False),
        ("redis://[::1]:6379", False),
        ("redis+socket:///run/redis.sock", False),
        ("file://results", False),
        ("django-db", False),
        (None, False),
    ],
)
def test_a_result_backend_on_another_machine_is_refused(monkeypatch, backend, is_refused):
    celery = pytest.importorskip("celery", reason="make lowest has no Celery")
    from dida.celery.project import Project

    with celery.Celery(broker="dida://", backend=backend, set_as_current=False) as app:
        monkeypatch.setattr("dida.celery.project._find_application", lambda name: app)
        monkeypatch.setenv(LOCAL_NODES, NODES[0])
        problem = Project("shop:app", ("", ""), testing=True).local_problem()
    assert ("result_backend points to" in problem) == is_refused
    assert "s3cret" not in problem
