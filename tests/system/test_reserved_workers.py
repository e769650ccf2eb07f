"""A worker of `dida up` that is reserved for one queue of a Celery application."""

import json
import sys

import pytest

from tests.support.apps import write
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system
SETTINGS = """
storage-nodes = 1
worker-nodes = 1

[app]
celery = "shop:app"

[workers.checkout]
queues = ["checkout"]
processes = 1
"""
APP = """
import os, time
from celery import Celery

app = Celery("shop", broker="dida://")
app.conf.update(
    broker_transport="dida.celery:Transport", worker_concurrency=2, task_routes={"shop.book": {"queue": "checkout"}}
)

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

@app.task
def report():
    note("report")
    while not os.path.exists("finish"):
        time.sleep(0.05)

@app.task(rate_limit="100/s")
def book():
    note("booking")
"""


def test_a_booking_passes_the_reports_that_fill_the_other_worker(tmp_path):
    def send(*tasks):
        program = "import shop\n" + "".join(f"shop.{task}.delay()\n" for task in tasks)
        with machine.popen([sys.executable, "-c", program]) as process:
            assert process.wait(100) == 0

    def notes():
        return (machine.folder / "notes").read_text().split()

    machine = Machine(tmp_path)
    write(machine.folder, {"shop.py": APP, "dida.toml": SETTINGS, "notes": ""})
    try:
        machine(f"up --detach --ports {free_port()}")
        workers = json.loads(machine("workers -o json"))["workers"]
        assert {each["id"]: each.get("queues") for each in workers} == {"w1": None, "w2": ["checkout"]}
        send("report", "report", "report")
        until("two reports are running", lambda: len(notes()) >= 2)
        send("book")
        until("the booking has run", lambda: "booking" in notes())
        assert notes() == ["report", "report", "booking"]
        (machine.folder / "finish").touch()
        until("the third report has begun", lambda: notes().count("report") == 3)
    finally:
        machine.power_off()
