"""What a worker's settings and an application's libraries do to the runners of a project."""

import pytest

from tests.support.apps import write
from tests.test_docs import Place
from tools.harness.nodes import free_port
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="the system has no certificates")

CONFIG = 'data = "data"\nstorage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ["jobs"]\ndefaults = "0.8"\n'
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
GEVENT = {
    "gevent/__init__.py": "",
    "gevent/monkey.py": """
        import threading

        def is_module_patched(name):
            return name == "threading"

        def patch_all():
            "As under gevent, the code of a thread runs in the one that starts it."
            threading.Thread.start = lambda thread: threading.Event().wait()
        """,
    "jobs.py": """
        from gevent import monkey
        monkey.patch_all()
        import dida

        @dida.task
        def half(number: int) -> float:
            return number / 2
        """,
}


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


def test_the_status_names_gevent(project):
    place = project(GEVENT, "[worker]\ndrain = 1\n")
    place.shell("python -c 'import dida; dida.connect().options(durable=True).submit(\"half\", 4)'")
    place.shell("until dida status | grep 'degraded.*gevent.*patch_all(thread=False).*w1'; do sleep 0.5; done")
