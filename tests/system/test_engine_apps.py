"""Applications and deployments on Dask and Ray: real module names, and one interpreter per version."""

import os
import signal

import pytest

import dida
from dida.protocols.wire.app import APP_FILE
from dida.worker.runner.engine import children as engine_runners
from dida.worker.runner.engine.bundles import EngineBundle
from dida.worker.runner.engine.children import EngineRunners, NotStarted
from tests.support.apps import System, is_alive, write
from tests.support.engines import CONNECTED, cluster_of
from tests.support.wheels import installer_variables, wheel
from tools.harness.nodes import ROOT, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="workers with TLS refuse a cluster without")

CONFIG = '[app]\nmodules = ["shop"]\nsetup = "shop.boot:setup"\nenv-file = ".env"\n'
SPREAD = {
    "dask": """
def spread_out(function, count):
    from dask.distributed import get_worker, worker_client
    with worker_client() as cluster:
        assert get_worker().address in cluster.nthreads()
        return cluster.gather(cluster.map(function, range(count), pure=False))
""",
    "ray": """
def spread_out(function, count):
    import ray
    return ray.get([ray.remote(function).remote(number) for number in range(count)])
""",
}
TASKS = """
import ctypes, importlib, os, time
from contextvars import ContextVar
from prometheus_client import Counter
import dida
from shop import boot, cfg
from .spreading import spread_out

CALLS = Counter("calls", "Fails if this module is executed twice.")
tenant = ContextVar("tenant", default="")
if os.path.exists("trouble.py"):
    exec(open("trouble.py").read())

@dida.middleware
def per_step(ctx):
    tenant.set(ctx.operator)
    yield

@dida.operator(engine="ENGINE")
def about(ctx) -> list:
    print("hello")
    ctx.state.set("seen", cfg.PRICE)
    return [__name__, boot.calls, tenant.get(), os.environ.get("SECRET"), os.environ.get("PLACE")]

@dida.operator(engine="ENGINE")
def price() -> list[int]:
    return [cfg.PRICE, importlib.import_module("shop.cfg").PRICE, os.getpid()]

@dida.operator(engine="ENGINE", timeout=1)
def hasty() -> int:
    return cfg.PRICE

def total(count):
    return cfg.Amount(count * cfg.PRICE)

@dida.operator(engine="ENGINE")
def spread() -> list[int]:
    return [each.cents for each in spread_out(total, 3) if isinstance(each, cfg.Amount)]

@dida.operator(engine="ENGINE")
def library() -> str:
    import pricing
    return pricing.VERSION

@dida.operator(engine="ENGINE")
def crash() -> None:
    ctypes.string_at(0)
"""


def shop(folder, engine, version, config=CONFIG):
    files = {
        "dida.toml": config,
        "shop/__init__.py": "",
        "shop/boot.py": "calls = 0\ndef setup():\n    global calls\n    calls += 1\n",
        "shop/cfg.py": f"PRICE = {version}\nclass Amount:\n    def __init__(self, cents): self.cents = cents\n",
        "shop/spreading.py": SPREAD[engine],
        "shop/tasks.py": TASKS.replace("ENGINE", engine),
    }
    return write(folder, files)


@pytest.fixture(scope="module", params=["dask", pytest.param("ray", marks=pytest.mark.long)])
def system(request, tmp_path_factory):
    """A cluster with one slot, whose directory has a stale copy of the code."""
    engine, there = request.param, tmp_path_factory.mktemp("cluster")
    stale = {"app/cfg.py": "PRICE = -1", "app/jobs.py": "import dida\n@dida.operator\ndef job(): ..."}
    write(shop(there, engine, -1), {".env": "PLACE=cluster", **stale})
    here = write(shop(tmp_path_factory.mktemp("project"), engine, 1), {".env": "PLACE=worker\nSECRET=s"})
    with pytest.MonkeyPatch.context() as patch:
        for name, value in installer_variables(there, "uv").items():
            patch.setenv(name, value)
        options = {"workers": 1} if engine == "dask" else {"more": {"PYTHONPATH": f"{ROOT}{os.pathsep}{there}"}}
        cluster = cluster_of(engine, there, threads=1, **options)
    try:
        with System(here) as made:
            made.engine, made.cluster, made.there = engine, cluster, there
            variables = installer_variables(here, "uv") | dict(cluster.variables, PYTHONPATH=str(ROOT))
            worker = made.worker("--app", "dida.toml", "--engine", f"{engine}={cluster.address}", more=variables)
            until("the cluster is there", lambda: worker.status()["engines"] == {engine: "connected"}, CONNECTED)
            yield made
    finally:
        cluster.end()


@pytest.fixture
def d(system):
    with system.connect() as client:
        yield client
        (system.there / "trouble.py").unlink(missing_ok=True)
        if any(each.current for each in client.deployments()):
            client.clear_deployment()


def test_a_step_has_real_names_setup_and_middleware_but_not_the_workers_secrets(d):
    run = d.submit("about")
    assert run.value() == ["shop.tasks", 1, "about", None, "cluster"]
    assert (run.outcome().steps[0]["printed"], d.state.get("seen", int)) == ("hello\n", 1)


def test_versions_share_no_interpreter_and_subtasks_get_their_steps(system, d, tmp_path):
    found = [d.call("price")]
    for version in (2, 3):
        d.deploy(write(shop(tmp_path, system.engine, version), {"shop/noise": os.urandom(100_000).hex()}))
        found.append(d.call("price"))
        assert d.call("spread") == [0, version, 2 * version]
    d.rollback()
    assert [each[:2] for each in (*found, d.call("price"))] == [[1, 1], [2, 2], [3, 3], [2, 2]]
    assert len({each[2] for each in found}) == 3


@pytest.mark.release
def test_a_deployed_folder_stays_in_its_version(system, d, tmp_path):
    jobs = f"""
import importlib, dida, app.cfg
from prometheus_client import Counter
Counter("calls", "Fails if this module is executed twice.")
{SPREAD[system.engine]}
def subtask(number): return app.cfg.PRICE

@dida.operator(engine="{system.engine}")
def job(): return [importlib.import_module("app.cfg").PRICE, *spread_out(subtask, 1)]
"""
    write(system.folder, {"app/cfg.py": "PRICE = -2", "app/jobs.py": jobs})
    for version in (1, 2):
        d.deploy(write(tmp_path / "app", {"cfg.py": f"PRICE = {version}", "jobs.py": jobs}))
        assert d.call("job") == [version] * 2


@pytest.mark.release
def test_requirements_apply_to_the_step_and_subtasks_are_refused(system, d, tmp_path):
    for version in ("1.0.0", "2.0.0"):
        wheel(tmp_path / "wheels", "pricing", version)
        shop(tmp_path, system.engine, 1, f'{CONFIG}requirements = "r.txt"')
        d.deploy(write(tmp_path, {"r.txt": f"--no-index\n-f wheels\npricing=={version}"}))
        assert d.call("library") == version
    with pytest.raises(dida.RunFailed, match="with requirements cannot submit tasks"):
        d.call("spread")


@pytest.mark.release
def test_an_import_that_fails_on_the_cluster_says_where_and_is_tried_again(system, d, tmp_path):
    d.deploy(shop(tmp_path, system.engine, 7))
    write(system.there, {"trouble.py": "import absent"})
    with pytest.raises(dida.RunFailed, match=r"could not be loaded.*shop/tasks.py line \d+: ModuleNotFoundError"):
        d.call("price")
    write(system.there, {"trouble.py": ""})
    assert d.call("price")[0] == 7


@pytest.mark.release
@pytest.mark.parametrize("system", ["dask"], indirect=True)
def test_a_child_of_dask_imports_outside_the_timeout_is_replaced_and_ends_with_its_parent(system, d, tmp_path):
    write(system.there, {"trouble.py": "time.sleep(2)"})
    d.deploy(shop(tmp_path, "dask", 8))
    assert d.call("hasty") == 8
    write(system.there, {"trouble.py": ""})
    with pytest.raises(dida.RunFailed, match="lost its dask worker"):
        d.call("crash")
    *_, child = d.call("price")
    assert system.cluster.workers[0].poll() is None
    os.kill(child, signal.SIGSTOP)  # so that only the kernel can end it
    system.cluster.replace_worker(0)
    until("the child has ended", lambda: not is_alive(child))


def test_children_are_bounded_and_closed_when_idle(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_runners, "MAX_RUNNERS", 2)
    monkeypatch.setattr(engine_runners._Runner, "execute", lambda runner, task: None)
    runners = EngineRunners()

    def start(text):
        files = {APP_FILE: b'{"modules": ["a"]}', "a.py": text.encode()}
        bundle = EngineBundle(files, 20, 20)
        runners.execute(bundle.described, "", lambda: b"".join(bundle.parts), lambda: None)

    for name in "abc":
        start(f"import os, pathlib\npathlib.Path('{tmp_path}/{name}').write_text(str(os.getpid()))")
    first, *others = (int((tmp_path / name).read_text()) for name in "abc")
    until("the oldest has ended", lambda: not is_alive(first))
    assert all(map(is_alive, others))
    with pytest.raises(NotStarted, match=r"a.py line 2: importing the code ended its process \(exit status 3"):
        start("import os\nos._exit(3)")
    monkeypatch.setattr(engine_runners, "IDLE_TIMEOUT", 0)
    until("all have ended", lambda: not any(map(is_alive, others)))
