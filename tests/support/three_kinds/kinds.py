"""The same functions as native, Celery and Django tasks, and one way to send each kind."""

import functools
import os
import types
from datetime import date
from pathlib import Path

import django_tasks
import pydantic
from celery import Celery

import dida

app = Celery("kinds", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", worker_pool="threads")


class Native:
    def declare(self, function, options):
        return dida.task(function, **options)

    def send(self, task, args=(), kwargs=None, **options):
        """Return the id that the sender gets."""
        return task.options(**options).enqueue(*args, **kwargs or {}).id

    def find(self, task, id):
        """Return the result of an ended task, as a web route would look it up."""
        return task.find(id).value()


class InCelery:
    def declare(self, function, options):
        names = {"queue": "queue", "priority": "priority", "expected": "throws", "rate": "rate_limit"}
        own = {names[name]: value for name, value in options.items() if name in names}
        if "retries" in options:
            own |= {"autoretry_for": (Exception,), "max_retries": options["retries"], "default_retry_delay": 0}
        return app.task(function, name=function.__name__, ignore_result="notify" in function.__name__, **own)

    def send(self, task, args=(), kwargs=None, delay=None, **options):
        return task.apply_async(args, kwargs, eta=delay, **options).id

    def find(self, task, id):
        return task.AsyncResult(id).result


class InDjango:
    def declare(self, function, options):
        beneath = {name: value for name, value in options.items() if name not in ("queue", "priority")}
        own = {"queue_name": options.get("queue", "default"), "priority": options.get("priority", 0)}
        return django_tasks.task(**own)(dida.task(function, **beneath) if beneath else function)

    def send(self, task, args=(), kwargs=None, delay=None, queue=None, priority=None):
        return task.using(run_after=delay, queue_name=queue, priority=priority).enqueue(*args, **kwargs or {}).id

    def find(self, task, id):
        return task.get_result(id).return_value


KINDS = {"native": Native(), "celery": InCelery(), "django": InDjango()}


def of_each_kind(wrapper=lambda function: function, **options):
    """Declare a function three times, as KIND_NAME. The result has the tasks by their kind."""

    def decorate(function):
        tasks = {}
        for kind, way in KINDS.items():
            name = f"{kind}_{function.__name__}"
            copy = types.FunctionType(function.__code__, globals(), name, function.__defaults__)
            copy.__qualname__, copy.__annotations__ = name, function.__annotations__
            tasks[kind] = globals()[name] = way.declare(wrapper(copy), options)
        return tasks

    return decorate


def rehearsable(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return "skipped" if kwargs.get("dry_run") else function(*args, session="open", **kwargs)

    return wrapper


class Patch(pydantic.BaseModel):
    price: int | None = None
    stock: int | None = None


@of_each_kind()
def echo(value):
    return value


@of_each_kind()
def cleanup():
    return "cleaned"


@of_each_kind()
def notify():
    """Celery ignores its result, as it must for a unique task."""


@of_each_kind()
def weekday(day: date):
    return day.weekday()


@of_each_kind(rehearsable)
def purge(account, dry_run=False, session=None):
    return f"purged in an {session} session"


@of_each_kind()
def changes(patch: Patch):
    return patch.model_dump(exclude_unset=True)


@of_each_kind(queue="mail", priority=5)
def mail():
    pass


@of_each_kind(rate="1/h")
def limited():
    pass


@of_each_kind(sensitive=True)
def log_in(password):
    pass


@dida.task
def alert(failure: dida.Failure):
    pass


@of_each_kind(expected=(LookupError,), on_failure=alert)
def refuse():
    raise LookupError("sold out")


@of_each_kind(retries=1)
def fail_once(marker):
    if not os.path.exists(marker):
        Path(marker).touch()
        raise ConnectionError
    return "recovered"


@dida.task(atomic=True)
def sending_atomically(kind: str, unique: str | None) -> None:
    with dida.task_options(unique=unique):
        KINDS[kind].send(notify[kind])


@dida.task
def sending(kind: str) -> str:
    return KINDS[kind].send(cleanup[kind])


@dida.flow
async def sending_in_flow(flow, kind: str) -> None:
    KINDS[kind].send(cleanup[kind])


@dida.flow
async def calling(flow, name: str, kwargs: dict):
    return await flow.call(name, **kwargs)
