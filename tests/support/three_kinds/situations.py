"""The contract of every task. Each row of TABLE is a situation, its outcome, and the kinds that differ, with why.

`tests/contract/test_tasks.py` runs this in a process of its own, because Django's settings are global.
"""

import json
import time
from contextlib import contextmanager, suppress
from datetime import date, timedelta
from functools import cache
from pathlib import Path

import kinds
import pytest
from django.utils import timezone

import dida
from dida.client.lowlevel import run_without_arguments
from dida.protocols.wire.runs import ListRuns

d = dida.connect()


def until(condition):
    ends = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < ends
        time.sleep(0.05)


def send(kind, tasks, *args, kwargs=None, **options):
    return d.find(kinds.KINDS[kind].send(tasks[kind], args, kwargs, **options))


def result(kind, tasks, *args, **kwargs):
    try:
        run = send(kind, tasks, *args, kwargs=kwargs)
    except Exception:  # noqa: BLE001 - each framework has its own
        return "refused"
    return "failed" if run.outcome().reason else kinds.KINDS[kind].find(tasks[kind], run.id)


def place(run):
    return run.status()["queue"], run.status().get("priority", 0)


def found(kind, tasks, id):
    try:
        return kinds.KINDS[kind].find(tasks[kind], id)
    except Exception:  # noqa: BLE001 - each framework has its own
        return None


def short_id(kind):
    whole = send(kind, kinds.echo, "secret").result().id
    number, _, rest = whole.partition("-")
    return found(kind, kinds.echo, number) or found(kind, kinds.echo, f"{number}-{rest[:6]}")


def id_of_another_task(kind):
    run = send(kind, kinds.echo, "secret")
    run.result()
    return found(kind, kinds.cleanup, run.id)


def start_time(kind):
    later = send(kind, kinds.cleanup, delay=timezone.now() + timedelta(hours=1))
    past = send(kind, kinds.cleanup, delay=timezone.now() - timedelta(hours=1))
    return past.result().state, later.status().phase, later.cancel()


def rate(kind):
    send(kind, kinds.limited).result()
    second = send(kind, kinds.limited)
    return "rate limit" in second.status().get("waiting_for", ""), second.cancel()


def failure_hook(kind):
    return len(d.runs(ListRuns(sent_by=send(kind, kinds.refuse).outcome().id), operator="alert").runs)


def listed_password(kind):
    send(kind, kinds.log_in, "hunter2").result()
    return "hunter2" in json.dumps(d.runs(operator=f"{kind}_log_in").runs)


def unique(kind):
    with dida.task_options(unique=f"{kind} once"):
        runs = [send(kind, kinds.notify, delay=timezone.now() + timedelta(hours=1)) for _ in range(2)]
    return len({run.status().run for run in runs})


def in_bulk(kind):
    """Return whether the runs are stored in order when the block ends, although it has raised, and their results."""
    way, task = kinds.KINDS[kind], kinds.echo[kind]
    with suppress(KeyError), dida.bulk(), dida.task_options(tags={"bulk": kind}):
        ids = [way.send(task, (number,)) for number in range(20)]
        raise KeyError
    runs = [d.find(id) for id in ids]
    stored = [each.run for each in reversed(d.runs(tags={"bulk": kind}).runs)]
    is_in_order = stored == [run.result().id for run in runs]
    return is_in_order, [way.find(task, id) for id in ids] == list(range(20))


def lookup_in_bulk(kind):
    with dida.bulk():
        return [result(kind, kinds.echo, number) for number in range(3)]


def unique_in_bulk(kind):
    later = timezone.now() + timedelta(hours=1)
    with dida.bulk(), dida.task_options(unique=f"{kind} in bulk"):
        ids = [kinds.KINDS[kind].send(kinds.notify[kind], delay=later) for _ in range(2)]
    return len({d.find(id).status().run for id in ids})


@contextmanager
def saved(edit):
    file = Path("kinds.py")
    good = file.read_text()
    file.write_text(edit(good))
    try:
        yield
    finally:
        file.write_text(good)


def is_listed(name):
    return any(each.operator == name and each.workers for each in d.operators())


def without_the_code(edit, has_taken_effect):
    """Queue one run of each kind before a bad save, and one after. Return what becomes of them, by kind."""
    d.pause_queue("default")
    before = {kind: send(kind, kinds.cleanup, queue="default") for kind in kinds.KINDS}
    with saved(edit):
        until(has_taken_effect)
        d.resume_queue("default")
        runs = {kind: [before[kind], send(kind, kinds.cleanup)] for kind in kinds.KINDS}
        until(lambda: all("worker" in run.status().get("waiting_for", "") for pair in runs.values() for run in pair))
        until(lambda: d.health().verdict == "degraded")
    return {kind: [run.outcome(120).state for run in pair] for kind, pair in runs.items()}


@cache
def broken_import():
    return without_the_code(lambda text: text + "def half(", lambda: "SyntaxError" in str(d.health().reasons))


@cache
def renamed_task():
    return without_the_code(lambda text: text.replace("def cleanup", "def tidy"), lambda: is_listed("native_tidy"))


AS_DJANGO = "every backend of Django's Tasks API does that"
AS_CELERY = "Celery does that with any broker"
AT_THE_SENDER = "its framework routes a task when it sends it, and released programs rely on the default queue here"
VALUE = {"text": "1.10", "items": [1, None, "é"]}
TABLE = {
    "a JSON value": (lambda kind: result(kind, kinds.echo, VALUE), VALUE, {}),
    "a text that looks like JSON": (lambda kind: result(kind, kinds.echo, "[1]"), "[1]", {}),
    "a tuple": (lambda kind: result(kind, kinds.echo, (1, 2)), [1, 2], {}),
    "a date": (lambda kind: result(kind, kinds.weekday, date(2030, 1, 2)), 2, {"django": ("refused", AS_DJANGO)}),
    "a value that JSON lacks": (lambda kind: result(kind, kinds.echo, object()), "refused", {}),
    "a missing argument": (lambda kind: result(kind, kinds.echo), "refused", {"django": ("failed", AS_DJANGO)}),
    "a partial update": (
        lambda kind: result(kind, kinds.changes, kinds.Patch(stock=3)),
        {"stock": 3},
        {"celery": ("refused", AS_CELERY), "django": ("refused", AS_DJANGO)},
    ),
    "a decorator reads a keyword": (lambda kind: result(kind, kinds.purge, 7, dry_run=True), "skipped", {}),
    "a decorator supplies a keyword": (lambda kind: result(kind, kinds.purge, 7), "purged in an open session", {}),
    "a keyword from a workflow": (
        lambda kind: d.call(kinds.calling, f"{kind}_purge", {"account": 7, "dry_run": True}),
        "skipped",
        {},
    ),
    "a keyword in a plain input": (
        lambda kind: d.run({"account": 7, "dry_run": True}, [f"{kind}_purge"]).value(),
        "skipped",
        {},
    ),
    "a name without an input": (lambda kind: run_without_arguments(d, f"{kind}_cleanup", None).value(), "cleaned", {}),
    "a short id": (short_id, None, {}),
    "the id of another task": (
        id_of_another_task,
        None,
        {"celery": ("secret", AS_CELERY)},
    ),
    "its own queue and priority": (lambda kind: place(send(kind, kinds.mail)), ("mail", 5), {}),
    "an explicit queue and priority": (
        lambda kind: place(send(kind, kinds.mail, queue="default", priority=0)),
        ("default", 0),
        {},
    ),
    "its queue when it is run by name": (
        lambda kind: place(d.options(durable=True).submit(f"{kind}_mail")),
        ("mail", 5),
        {"celery": (("default", 0), AT_THE_SENDER), "django": (("default", 0), AT_THE_SENDER)},
    ),
    "a start time": (start_time, ("done", "queued", True), {}),
    "a unique key": (unique, 1, {}),
    "a bulk": (in_bulk, (True, True), {}),
    "a lookup in a bulk": (lookup_in_bulk, [0, 1, 2], {}),
    "a unique key in a bulk": (unique_in_bulk, 1, {}),
    "a rate": (rate, (True, True), {}),
    "a retry": (lambda kind: result(kind, kinds.fail_once, f"{kind}.marker"), "recovered", {}),
    "an expected error": (lambda kind: send(kind, kinds.refuse).outcome().members.get("expected"), True, {}),
    "a failure hook": (failure_hook, 1, {"celery": (0, "Celery has errbacks and Task.on_failure instead")}),
    "a sensitive argument is listed": (listed_password, False, {}),
    "a send from a task": (lambda kind: d.find(d.call(kinds.sending, kind)).value(), "cleaned", {}),
    "a send from a workflow": (
        lambda kind: "flow.call" in kinds.sending_in_flow.enqueue(kind).outcome().reason,
        True,
        {},
    ),
    "a send from an atomic task": (
        lambda kind: "workflow" in kinds.sending_atomically.enqueue(kind, None).outcome().reason,
        True,
        {},
    ),
    "a unique send from an atomic task": (lambda kind: d.call(kinds.sending_atomically, kind, kind), None, {}),
    "a broken import": (lambda kind: broken_import()[kind], ["done", "done"], {}),
    "no worker has the task": (lambda kind: renamed_task()[kind], ["done", "done"], {}),
}


@pytest.mark.parametrize("kind", kinds.KINDS)
@pytest.mark.parametrize("name", TABLE)
def test_situation(name, kind):
    situation, usual, differences = TABLE[name]
    expected, reason = differences.get(kind, (usual, "all kinds share this"))
    assert situation(kind) == expected, reason
