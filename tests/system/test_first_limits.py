"""A queue that a sender has created gets the limits of a release before that release's code starts."""

import pytest

from tests.support.apps import write
from tests.support.manual import Place
from tools.harness.nodes import free_port
from tools.harness.secured import SECURED

pytest.importorskip("celery")
pytestmark = pytest.mark.skipif(SECURED, reason="the system has no certificates")

CONFIG = 'data = "data"\nstorage-nodes = 1\nworker-nodes = 1\n[app]\ncelery = "jobs:app"\nreload = false\n'
OLD = """
import os, time
from celery import Celery

app = Celery("jobs", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", worker_pool="threads", worker_concurrency=4)
"""
TASK = """
@app.task
def alone(folder):
    os.mkdir(folder)
    time.sleep(0.5)
    os.rmdir(folder)
"""
SEND = "import os, jobs; print(*(jobs.alone.apply_async([os.path.abspath('busy')], queue='mail') for _ in range(4)))"


@pytest.mark.parametrize("command", ["dida deploy", "dida restart workers"])
def test_the_first_runs_of_new_code_obey_its_limits(tmp_path, command):
    place = Place(tmp_path)
    write(tmp_path, {"dida.toml": CONFIG, "jobs.py": OLD})
    place.shell(f"dida up --detach --ports {free_port()} --http {free_port()}")
    try:
        limits = "[queues.mail]\nconcurrency = 1\n"
        write(tmp_path, {"dida.toml": CONFIG + limits, "jobs.py": OLD + TASK})
        ids = place.shell(f'python -c "{SEND}"').split()
        place.shell(command)
        script = f"from jobs import app; print([app.AsyncResult(id).get(60) for id in {ids}])"
        assert place.shell(f'python -c "{script}"') == "[None, None, None, None]\n"
    finally:
        place.shell("dida down")


@pytest.mark.release
def test_a_deleted_queue_comes_back_with_what_its_table_says_now(tmp_path):
    place = Place(tmp_path)
    tables = dict.fromkeys(("kept", "changed", "emptied", "removed", "native", "removed_later"), "concurrency = 1")

    def save():
        write(tmp_path, {"dida.toml": CONFIG + "".join(f"[queues.{name}]\n{tables[name]}\n" for name in tables)})

    def send(*names):
        place.shell(f'python -c "import jobs; [jobs.idle.apply_async(queue=name).get(60) for name in {names}]"')

    tasks = "import dida\n@app.task\ndef idle(): pass\n@dida.task(queue='native')\ndef native(): pass\n"
    write(tmp_path, {"jobs.py": OLD + tasks})
    save()
    place.shell(f"dida up --detach --ports {free_port()} --http {free_port()}")
    try:
        names = list(tables)
        tables.update(changed="concurrency = 2", emptied="")
        del tables["removed"], tables["native"]
        save()
        for name in names:
            place.shell(f"dida queue delete {name}")
        place.shell('python -c "import jobs; jobs.native.enqueue().value()"')
        send("kept", "changed", "emptied", "removed")

        del tables["removed_later"]
        save()
        send("removed_later")

        script = "import dida; print(sorted((q.name, q.concurrency) for q in dida.connect().queues() if q.concurrency))"
        assert place.shell(f'python -c "{script}"') == "[('changed', 2), ('kept', 1)]\n"
    finally:
        place.shell("dida down")
