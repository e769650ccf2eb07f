"""What a worker's settings and an application's libraries do to the runners of a project."""

import pytest

from tests.support.apps import write
from tests.support.manual import Place
from tools.harness.nodes import free_port
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="the system has no certificates")

CONFIG = 'data = "data"\nstorage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ["jobs"]\n'
TASKS = """
import asyncio, os, threading, time
import dida

everybody = threading.Barrier(20)

@dida.task(timeout=60)
async def meet(number: int) -> int:
    await asyncio.to_thread(everybody.wait)
    return number

@dida.task(timeout=1)
async def too_many() -> None:
    await asyncio.gather(*(asyncio.to_thread(time.sleep, 0.5) for _ in range(400)))

def variable() -> str:
    return os.environ.get("PYTHON_THREAD_INHERIT_CONTEXT", "")

@dida.task
def in_thread() -> str:
    return variable()

@dida.task(isolation="pool")
def in_pool() -> str:
    return variable()

@dida.task(isolation="process")
def in_process() -> str:
    return variable()
"""
PATCHES = {
    "eventlet": "import eventlet\neventlet.monkey_patch(thread={})\n",
    "gevent": "from gevent import monkey\nmonkey.patch_all(thread={})\n",
}
PATCHED_TASKS = """
import asyncio, time
import dida

def work(ctx: dida.Context, number: int) -> int:
    print("working")
    for done in range(3):
        ctx.progress(done, 3)
        time.sleep(0.03)
    ctx.storage.write("number", str(number))
    return 2 * number

in_thread = dida.task(name="in_thread")(work)
in_pool = dida.task(name="in_pool", isolation="pool")(work)

@dida.task
async def on_loop(number: int) -> int:
    await asyncio.sleep(0.01)
    return 2 * number

@dida.flow
async def in_flow(flow: dida.Flow, number: int) -> int:
    return await flow.call(in_thread, number)
"""


@pytest.fixture
def project(tmp_path):
    place = Place(tmp_path, variables={"PYTHON_THREAD_INHERIT_CONTEXT": "1"})

    def start(files, settings=""):
        config = CONFIG + settings
        write(tmp_path, {**files, "dida.toml": config})
        place.shell(f"dida up --detach --ports {free_port()} --http {free_port()}")
        return place

    yield start
    place.shell("dida down")


@pytest.mark.parametrize("django", [False, True], ids=["plain", "django"])
def test_executor_threads_is_the_size_of_the_executor_and_threads_begin_with_empty_contexts(project, django, tmp_path):
    files = {"jobs.py": TASKS, "settings.py": 'SECRET_KEY = "x"\n'}
    place = project(files, 'django = "settings"\n' * django + "[worker]\nexecutor-threads = 20\n")
    script = "from jobs import *; print(sum(meet.map(range(20))))"
    assert place.shell(f"python -c '{script}'") == "190\n"
    script = "from jobs import *; print([each.enqueue().value() for each in (in_thread, in_pool, in_process)])"
    assert place.shell(f"python -c '{script}'") == "['0', '0', '0']\n"
    assert "raise executor-threads under [worker]" in place.shell("! dida run '' too_many")
    (log,) = tmp_path.rglob("w1.log")
    assert log.read_text().count("PYTHON_THREAD_INHERIT_CONTEXT=1 is overridden") == 1


def results(place, *names):
    script = f"import dida; print(*(dida.connect().submit(name, 21).value(30) for name in {list(names)}))"
    return place.shell(f'python -c "{script}"').split()


@pytest.mark.release
@pytest.mark.parametrize("library", PATCHES)
def test_a_forked_application_that_has_patched_all_but_threads_runs_every_kind_of_task(project, library):
    place = project({"jobs.py": PATCHES[library].format(False) + PATCHED_TASKS}, "fork = true\n")
    assert results(place, "in_pool", "in_thread", "on_loop", "in_flow") == ["42"] * 4


@pytest.mark.release
@pytest.mark.parametrize("library", PATCHES)
def test_with_green_threads_a_forked_pool_works_and_the_status_says_why_threads_do_not(project, library):
    files = {"jobs.py": PATCHES[library].format(True) + PATCHED_TASKS}
    place = project(files, "fork = true\n[worker]\ndrain = 1\nprocesses = 1\n")
    assert results(place, "in_pool", "in_pool") == ["42"] * 2
    place.shell("python -c 'import dida; dida.connect().options(durable=True).submit(\"in_thread\", 4)'")
    place.shell(f"until dida status | grep 'degraded.*{library}.*(thread=False).*w1'; do sleep 0.5; done")
