"""The code whose runs are in the data of format 5. They cannot finish until the file `open` exists."""

import os
import time
from functools import wraps
from pathlib import Path

from celery import Celery, Task
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

import dida
import dida.sql

app = Celery("app5", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", result_expires=None, worker_concurrency=2)
engine = create_engine("sqlite:///shop.sqlite")
db = dida.sql.SQLAlchemy(sessionmaker(engine))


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


def stall_after_commit(step):
    @wraps(step)
    def wrapper():
        result = step()
        Path("committed").touch()
        while not Path("open").exists():
            time.sleep(0.1)
        return result

    return wrapper


@dida.operator(timeout=3600)
@stall_after_commit
@db.transaction
def credit() -> str:
    return "credited again" if Path("open").exists() else "credited"


@dida.operator
def await_opening() -> str:
    if not Path("open").exists():
        raise dida.Retry(after=5)
    return "opened"


@dida.flow
async def waiting(flow: dida.Flow) -> str:
    return await flow.call(await_opening)


def alert(failure: dida.Failure) -> None:
    if not Path("open").exists():
        raise dida.Retry(after=5)
    Path(f"alert-{failure.message}").write_text(f"{failure.operator} {failure.type_name}")


@dida.operator(on_failure=alert)
def decline(when: str) -> None:
    if when == "later" and not Path("open").exists():
        raise dida.Retry(after=5)
    raise ValueError(when)


@dida.operator
def divide() -> float:
    return 1 / 0


DIVERGES = "DIDA_BUILD" not in os.environ and not Path("open").exists()


@dida.flow
async def on_image(flow: dida.Flow) -> str:
    if DIVERGES:
        await flow.call(divide)
    return await flow.signal("go", str)
