"""An application runs under its real module names, in one process per version."""

import threading

import pytest

import dida
from dida.errors import BadRequest, NoSuchOperator
from dida.worker.server.bundles import MAX_IDLE_VERSIONS, MAX_LIVE_VERSIONS
from tests.support.apps import System, is_alive, runners, write
from tools.harness.nodes import until

pytestmark = pytest.mark.system

CONFIG = '[app]\nmodules = ["shop.tasks"]\nsetup = "shop.boot:setup"\nenv-file = ".env"\n'
TASKS = """
import asyncio, importlib, os, sys, time
from contextvars import ContextVar
from pathlib import Path
from prometheus_client import Counter
import dida
from shop import boot
from shop.cfg import PRICE
from .more import exported

CALLS = Counter("calls", "Fails if this module is executed twice.")
tenant = ContextVar("tenant", default="")
events = []

@dida.middleware
def per_step(ctx):
    tenant.set(ctx.operator)
    try:
        yield
    except ValueError as problem:
        events.append(str(problem))

@dida.operator
def prices() -> list[int]:
    CALLS.inc()
    return [VERSION, PRICE, importlib.import_module("shop.late").PRICE]

@dida.operator
def about() -> list:
    return [__name__, boot.calls, os.environ.get("GREETING"), tenant.get(), os.getpid(), events]

@dida.operator
async def count(ctx, key: str) -> list:
    print("counting")
    values = await asyncio.gather(*(ctx.state.update(key + n, int, lambda n: n + 1, default=0) for n in "ab"))
    return [*values, tenant.get()]

@dida.operator(loop="twisted")
async def on_reactor(ctx) -> int:
    return await ctx.state.update("twisted", int, lambda n: n + 1, default=0)

@dida.operator(atomic=True)
def add(ctx, n: int) -> int:
    return ctx.state.update("sum", int, lambda old: old + n, default=0)

@dida.operator
def fails() -> None:
    raise ValueError("no")

@dida.operator(isolation="process", pass_env=["API_KEY"])
def isolated() -> list:
    return [__name__, PRICE, tenant.get(), *map(os.environ.get, ("GREETING", "API_KEY", "OTHER_KEY"))]

@dida.operator(timeout=60)
def hold(ctx, gate: str) -> int:
    ctx.progress(1, 2)
    Path(gate + ".held").touch()
    while not os.path.exists(gate):
        time.sleep(0.01)
    return PRICE

@dida.resource
def pool():
    yield PRICE
    Path(f"closed{PRICE}").touch()

@dida.operator
def pooled() -> int:
    return pool()

@dida.flow
async def waits(flow) -> list[int]:
    await flow.signal("go")
    return [PRICE, *await flow.call(prices)]

@dida.flow
async def direct(flow) -> None:
    globals()["prices"]()

class Shout:
    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        return f"{input.upper()} {tenant.get()} {self.storage.write('k', 'v')}"
"""


def shop(folder, version, more="", config=CONFIG):
    return write(
        folder,
        {
            "dida.toml": config,
            ".env": "GREETING='hello there'\nAPI_KEY=a\nOTHER_KEY=b\n",
            "src/shop/__init__.py": "",
            "src/shop/boot.py": "calls = 0\ndef setup():\n    global calls\n    calls += 1\n",
            "src/shop/cfg.py": f"PRICE = {version}\n",
            "src/shop/late.py": "from .cfg import PRICE\n",
            "src/shop/more.py": "import dida\n@dida.operator\ndef exported() -> str: return __name__\n",
            "src/shop/tasks.py": TASKS.replace("VERSION", str(version)) + more,
        },
    )


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with System(shop(tmp_path_factory.mktemp("shop"), 0)) as made:
        made.worker("--app", "dida.toml", more={"PYTHONDONTWRITEBYTECODE": ""})
        yield made


@pytest.fixture
def d(system):
    with system.connect() as client:
        yield client
        shop(system.folder, 0)
        if any(each.current for each in client.deployments()):
            client.clear_deployment()


@pytest.mark.essential
def test_every_kind_of_operator_runs_in_the_runner(system, d):
    name, setups, greeting, tenant, pid, _ = d.call("about")
    assert (name, setups, greeting, tenant) == ("shop.tasks", 1, "hello there", "about")
    assert pid in runners(system.workers[0])
    run = d.submit("count", "n")
    assert (run.value(), run.outcome().steps[0]["printed"]) == ([1, 1, "count"], "counting\n")
    assert [d.call("on_reactor"), d.call("add", 2), d.call("add", 3), d.call("exported")] == [1, 2, 5, "shop.more"]
    assert d.run("hi", ["Shout"]).result().output == "HI Shout 1.1"
    assert d.call("isolated") == ["shop.tasks", 0, "isolated", "hello there", "a", None]
    assert {each.operator: each.signature for each in d.operators()}["add"] == "(n: int) -> int"


def test_middleware_sees_a_failure_and_cannot_hide_it(d):
    with pytest.raises(dida.RunFailed, match="raised ValueError: no"):
        d.call("fails")
    assert d.call("about")[-1] == ["no"]


def test_a_flow_that_calls_an_operator_directly_fails(d):
    with pytest.raises(dida.RunFailed, match=r"tasks.py line \d+ calls the operator prices directly"):
        d.call("direct")


def test_a_run_after_a_save_gets_the_new_code_while_the_old_runner_drains(system, d, tmp_path):
    held, flow = d.submit("hold", str(tmp_path / "gate")), d.submit("waits")
    until("it is held", (tmp_path / "gate.held").exists)
    until("its progress shows", lambda: held.status().get("progress"))
    old = d.call("about")[4]
    assert d.call("pooled") == 0
    for version in (1, 2, 3):  # of one size, and within a second: Python would take its bytecode for current
        (system.folder / "src/shop/cfg.py").write_text(f"PRICE = {version}\n")
        assert d.call("prices") == [0, version, version]
    assert is_alive(old)
    (system.folder / "closed0").unlink(missing_ok=True)
    (tmp_path / "gate").touch()
    flow.signal("go")
    assert (held.value(), flow.value()) == (0, [3, 0, 3, 3])
    until("the old runner has ended", lambda: not is_alive(old))
    assert (system.folder / "closed0").exists()


def test_a_new_flow_is_found_although_its_import_is_slow(system, d):
    shop(system.folder, 0, "time.sleep(1.5)\n@dida.flow\nasync def fresh(flow) -> int:\n    return 7\n")
    assert d.call("fresh") == 7


def test_a_broken_save_fails_plain_runs_and_holds_durable_ones(system, d):
    flow = d.submit("waits")
    until("the flow waits", lambda: flow.status().phase == "waiting")
    (system.folder / "src/shop/cfg.py").write_text("PRICE = 1\nPRICE / 0\n")
    error = "src/shop/cfg.py line 2: ZeroDivisionError"
    task, new_flow = d.options(durable=True).submit("prices"), d.submit("waits")
    with pytest.raises(dida.RunFailed, match=error):
        d.call("prices")
    with pytest.raises(NoSuchOperator, match=error):
        d.call("unknown")
    flow.signal("go")
    new_flow.signal("go")
    until("they say why they wait", lambda: all(error in run.status().waiting_for for run in (flow, new_flow, task)))
    shop(system.folder, 5)
    assert (flow.value(), new_flow.value(), task.value()) == ([5] * 4, [5] * 4, [5] * 3)


def test_a_change_of_the_settings_or_the_env_file_reloads(system, d):
    (system.folder / ".env").write_text("GREETING=bye\n")
    assert d.call("about")[2] == "bye"
    (system.folder / "dida.toml").write_text('[app]\nmodules = ["shop.taskz"]\n')
    with pytest.raises(dida.RunFailed, match=r"dida.toml line 2: \[app\] modules: .*shop.taskz"):
        d.call("about")


@pytest.mark.release
def test_deploys_and_rollbacks_under_load_mix_no_versions(system, d, tmp_path):
    first = d.deploy(shop(tmp_path / "1", 1))
    flow, results, done = d.submit("waits"), [], threading.Event()

    def load():
        with system.connect() as client:
            while not done.is_set():
                results.append(client.options(durable=len(results) % 2 == 0).submit("prices").outcome())

    (thread := threading.Thread(target=load)).start()
    try:
        for version in range(2, MAX_IDLE_VERSIONS + 4):
            d.deploy(shop(tmp_path / str(version), version))
            assert d.call("prices") == [version] * 3
            if version % 3 == 0:
                d.rollback()
                assert d.call("prices") == [version - 1] * 3
    finally:
        done.set()
        thread.join()
    assert {each.state for each in results} == {"done"}
    assert all(len(set(each.output[1:-1].split(","))) == 1 for each in results)
    until("idle versions are closed", lambda: len(runners(system.workers[0])) <= MAX_IDLE_VERSIONS + 2)
    flow.signal("go")
    assert (flow.value(), first.version in str(system.workers[0].status()["runners"])) == ([1] * 4, True)
    assert d.call("isolated")[1] == d.call("prices")[0]


@pytest.mark.long
def test_the_versions_that_run_at_a_time_are_bounded(system, d, tmp_path):
    flows = []
    for version in range(MAX_LIVE_VERSIONS + 3):
        d.deploy(shop(tmp_path / str(version), 100 + version))
        flows.append(d.submit("waits"))
        until("the flow waits", lambda: flows[-1].status().phase == "waiting")
    for flow in flows:
        system.scheduler.ask(f"signal {flow.id} go 1")
    assert [flow.value() for flow in flows] == [[100 + version] * 4 for version in range(len(flows))]
    until("the others have ended", lambda: len(runners(system.workers[0])) <= MAX_LIVE_VERSIONS + 2)


@pytest.mark.parametrize(
    ("file", "text", "why"),
    [
        ("src/shop/cfg.py", "\nimport no_such_library", r"src/shop/cfg.py line 2: ModuleNotFoundError"),
        ("src/shop/cfg.py", "def broken(:", r"src/shop/cfg.py line 1: SyntaxError"),
        ("src/shop/cfg.py", "import sys\nsys.exit(3)", r"src/shop/cfg.py line 2: SystemExit: 3"),
        ("src/shop/cfg.py", "import os\nos._exit(3)", r"src/shop/cfg.py line 2: .* ended its process \(exit status 3"),
        ("src/shop/cfg.py", "import ctypes\nctypes.string_at(0)", r"src/shop/cfg.py line 2: .*SIGSEGV"),
        pytest.param(
            "src/shop/cfg.py", "import time\ntime.sleep(999)", "cfg.py line 2: .*takes over", marks=pytest.mark.long
        ),
        ("src/shop/boot.py", "def setup():\n    raise OSError('down')", r"src/shop/boot.py line 2: OSError: down"),
        ("src/shop/boot.py", "", r"dida.toml line 3: \[app\] setup: AttributeError"),
        ("dida.toml", '\n[app]\nmodules = ["shop.taskz"]', r"dida.toml line 3: \[app\] modules: .*shop.taskz"),
        (
            "src/shop/more.py",
            "import dida\n@dida.operator(name='add')\ndef exported(): ...",
            r"add is defined in src/shop/more.py line 2 and in src/shop/tasks.py line \d+",
        ),
        (
            "src/shop/more.py",
            "import dida\n@dida.operator\ndef a(): ...\n@dida.flow\nasync def exported(flow):\n    a()",
            r"src/shop/more.py line 6: the flow exported calls the operator a directly",
        ),
    ],
)
def test_a_deploy_that_cannot_be_imported_names_file_and_line_and_changes_nothing(d, tmp_path, file, text, why):
    with pytest.raises(BadRequest, match=why):
        d.deploy(write(shop(tmp_path, 9), {file: text}))
    assert d.call("prices") == [0] * 3


def test_a_worker_without_the_project_follows_the_bundle(tmp_path):
    with System(tmp_path) as system, system.connect() as d:
        system.worker()
        d.deploy(shop(tmp_path / "project", 4))
        assert (d.call("prices"), d.call("about")[2]) == ([4] * 3, None)


def test_modules_by_hand_and_runners_end_with_their_worker(tmp_path):
    with System(shop(tmp_path, 1)) as system, system.connect() as d:
        for stop in ("ask_to_end", "kill"):
            worker = system.worker("--modules", "shop", "--env-file", ".env")
            (tmp_path / "closed1").unlink(missing_ok=True)
            assert d.call("pooled") == 1
            (pid,) = runners(worker)
            getattr(worker, stop)()
            worker.wait_end()
            until("the runner has ended", lambda pid=pid: not is_alive(pid))
            if stop == "ask_to_end":  # after a kill, the end of its socket and its own SIGKILL race
                assert (tmp_path / "closed1").exists()


PLAIN = """
import importlib
import dida
from app import NAME
from app.cfg import PRICE
from prometheus_client import Counter

CALLS = Counter("calls", "Fails if this module is executed twice.")

def prices():
    late = [importlib.import_module(name).PRICE for name in ("app.cfg", "cfg", "operators.cfg")]
    return [VERSION, NAME, PRICE, *late]

@dida.operator
def job(): return prices()

@dida.operator(isolation="process")
def isolated(): return prices()
"""


@pytest.mark.release
@pytest.mark.parametrize("own", [True, False])
def test_a_plain_folder_imports_its_own_version_by_any_name(tmp_path, own):
    def save(version):
        files = {"__init__.py": f"NAME = {version}", "cfg.py": f"PRICE = {version}"}
        return write(tmp_path / "app", files | {"jobs.py": PLAIN.replace("VERSION", str(version))})

    save(1)
    with System(tmp_path) as system, system.connect() as d:
        system.worker(*(("--operators", "app") if own else ()))
        for version in (1, 2):
            d.deploy(save(version))
            assert d.call("job") == [version] * 6
        d.rollback()
        assert d.call("job") == d.call("isolated") == [1] * 6


def test_a_reload_in_the_worker_that_loads_code_twice_names_app(tmp_path):
    text = "import dida, prometheus_client\nprometheus_client.Counter('calls', '')\n@dida.operator\ndef job(): ...\n"
    with System(write(tmp_path, {"operators/jobs.py": text})) as system, system.connect() as d:
        system.worker()
        d.call("job")
        write(tmp_path, {"operators/jobs.py": text + "\n"})
        with pytest.raises(dida.RunFailed, match=r"Duplicated timeseries.*\[app\] in dida.toml"):
            d.call("job")


def test_a_deployment_reads_the_env_file_of_the_workers_project(tmp_path):
    with System(tmp_path) as system, system.connect() as d:
        system.worker("--app", str(shop(tmp_path / "project", 4) / "dida.toml"))
        before = d.call("about")[2]
        d.deploy(shop(tmp_path / "project", 5))
        assert d.call("about")[2] == before is not None


def test_a_package_with_the_same_file_names_is_not_taken_for_the_deployed_folder(tmp_path):
    write(tmp_path, {"common/__init__.py": "", "common/cfg.py": "PRICE = 'theirs'"})
    job = "import dida, common.cfg\n@dida.operator\ndef job(): return common.cfg.PRICE"
    with System(tmp_path) as system, system.connect() as d:
        system.worker()
        d.deploy(write(tmp_path / "app", {"__init__.py": "", "cfg.py": "PRICE = 'ours'", "jobs.py": job}))
        assert d.call("job") == "theirs"


def test_a_runner_follows_the_workers_line_limit(tmp_path):
    job = "import dida\n@dida.operator\ndef job(ctx, size: int): ctx.storage.write('key', 'x' * size)"
    with System(write(tmp_path, {"tasks.py": job})) as system, system.connect() as d:
        system.worker("--modules", "tasks", "--max-line", str(2**21))
        with pytest.raises(dida.RunFailed, match=rf"line length limit \({2**21}\)"):
            d.call("job", 2**22)
