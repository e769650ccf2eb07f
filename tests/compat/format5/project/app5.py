"""The code whose runs are in the data of format 5. They cannot finish until the file `open` exists."""

import time
from pathlib import Path

from celery import Celery, Task

import dida

app = Celery("app5", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", result_expires=None, worker_concurrency=2)


class Stalling(Task):
    """Stands still after its outcome was recorded. Once it may go on, it writes that outcome to a file."""

    def after_return(self, status, result, task_id, *details):
        Path(task_id).touch()
        while not Path("open").exists():
            time.sleep(0.1)
        Path(task_id).write_text(f"{status} {result}")


@app.task(base=Stalling, acks_late=True)
def charge(succeeds):
    if Path("open").exists():
        return "charged again"
    if not succeeds:
        raise ValueError("declined")
    return "charged"


@dida.operator
def await_opening() -> str:
    if not Path("open").exists():
        raise dida.Retry(after=5)
    return "opened"


@dida.flow
async def waiting(flow: dida.Flow) -> str:
    return await flow.call(await_opening)
