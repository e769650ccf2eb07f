"""A queue that a sender has created gets the limits of a release before that release's code starts."""

import pytest

from tests.support.apps import write
from tests.test_docs import Place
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
