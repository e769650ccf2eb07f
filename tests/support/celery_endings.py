"""Celery tasks that stand still once at a chosen point of their ending, until a file lets them go on."""

import os
import time
from pathlib import Path

from celery import Celery, current_task, signals

app = Celery("endings", broker="dida://", backend=os.environ.get("RESULTS", "dida://"))
app.conf.broker_transport = "dida.celery:Transport"


def reach(point):
    if current_task and current_task.name != "note":
        folder, chosen = current_task.request.args
        marker = Path(folder, "pid")
        if point == chosen and not marker.exists():
            marker.write_text(str(os.getpid()))
            while not Path(folder, "go").exists():
                time.sleep(0.05)


for point in ("before_task_publish", "after_task_publish", "task_success"):
    getattr(signals, point).connect(lambda point=point, **_: reach(point), weak=False)


@app.task(name="note", acks_late=True)
def note(folder, text):
    Path(folder, f"{text} {note.request.id}").touch()


def order(folder, point):
    reach("body")
    return 7


for name, options in {"early": {}, "late": {"acks_late": True}, "silent": {"ignore_result": True}}.items():
    app.task(order, name=name, **options)
