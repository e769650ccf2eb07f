"""A Celery application with Sentry and OpenTelemetry, and a task for each way that a task can end.

It notes its signals, hooks and log records in a file. `main` sends the tasks and notes their states.
The id of a task begins with `case-` and the name of its ending, so that every observation can be attributed.
"""

import json
import logging
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import sentry_sdk
from celery import Celery, Task, bootsteps, current_task, signals
from celery.beat import BeatLazyFunc, ScheduleEntry, Scheduler
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.schedules import crontab
from celery.utils.log import get_task_logger
from celery.worker.control import Panel, control_command
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from sentry_sdk.integrations.celery import CeleryIntegration

SETTINGS = json.loads(Path("settings.json").read_text())
NOTES = Path("notes.jsonl").absolute()
TIMEOUT = 120
TASK_SIGNALS = ("received", "prerun", "postrun", "success", "failure", "retry", "revoked", "rejected", "internal_error")
WORKER_SIGNALS = (
    *("celeryd_init", "celeryd_after_setup", "worker_init", "worker_process_init", "worker_ready", "heartbeat_sent"),
    *("worker_shutting_down", "worker_process_shutdown", "worker_shutdown"),
)

app = Celery("monitored", task_soft_time_limit=2, task_time_limit=4, worker_concurrency=2, **SETTINGS["celery"])


def note(id, text):
    with NOTES.open("a") as file:
        file.write(json.dumps([id, text]) + "\n")


def start_sentry(**_):
    sentry_sdk.init(
        f"http://key@{SETTINGS['collector']}/1",
        integrations=[CeleryIntegration(monitor_beat_tasks=True)],
        auto_enabling_integrations=False,
        traces_sample_rate=1.0,
        release="1",
    )
    Scheduler.apply_entry = first_time_only(Scheduler.apply_entry)


def first_time_only(apply_entry):
    def wrapper(scheduler, entry, producer):
        try:
            Path(f"{entry.name}.due").touch(exist_ok=False)
        except FileExistsError:
            return
        entry.schedule = crontab(app=app)  # Sentry monitors no interval below a minute
        apply_entry(scheduler, entry, producer=producer)
        sentry_sdk.flush()
        note(entry.name, "apply_entry returned")

    return wrapper


def start_opentelemetry(**_):
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(f"http://{SETTINGS['collector']}/v1/traces")))
    CeleryInstrumentor().instrument(tracer_provider=provider)


class NotingHandler(logging.Handler):
    def emit(self, record):
        about = current_task.request.id if current_task else record.getMessage()
        note(about, f"log {record.levelname} {record.name} {record.getMessage()}")


def add_handler(logger, **_):
    logger.addHandler(NotingHandler())


def note_task_signal(signal, sender, task_id=None, request=None, exception=None, **arguments):
    details = [f"{key}={arguments[key]}" for key in ("state", "terminated", "signum", "expired") if key in arguments]
    if exception is not None:
        details.append(name_of(exception))
    note(task_id or (request or sender.request).id, " ".join(["signal", signal.name, *details]))


def note_worker_signal(signal, **_):
    note("worker", signal.name)


def name_of(exception):
    return type(exception).__name__


signals.celeryd_init.connect(start_sentry)
signals.beat_init.connect(start_sentry)
signals.worker_process_init.connect(start_opentelemetry)
signals.after_setup_logger.connect(add_handler)
signals.after_setup_task_logger.connect(add_handler)
for name in TASK_SIGNALS:
    getattr(signals, f"task_{name}").connect(note_task_signal)
for name in WORKER_SIGNALS:
    getattr(signals, name).connect(note_worker_signal)


class LivenessProbe(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Timer",)

    def start(self, parent):
        note("worker", "bootstep started")
        parent.timer.call_repeatedly(1.0, note, ("worker", "bootstep's timer"), priority=10)

    def stop(self, parent):
        note("worker", "bootstep stopped")


class ConnectingStep(bootsteps.Step):
    def __init__(self, parent, **_):
        signals.task_prerun.connect(self.on_prerun)

    def on_prerun(self, task_id, **_):
        note(task_id, "bootstep's receiver")


app.steps["worker"].update([LivenessProbe, ConnectingStep])


class PrintHandler(logging.Handler):
    def emit(self, record):
        if current_task:
            note(current_task.request.id, f"printed {record.levelname} {record.getMessage()}")


@signals.celeryd_after_setup.connect
def set_up(instance, **_):
    note("worker", f"concurrency {instance.concurrency}")
    logging.getLogger("celery.redirected").addHandler(PrintHandler())


@signals.worker_ready.connect
def mark_main_process(**_):
    app.main_pid = os.getpid()


@control_command()
def echo(state, value):
    return {"ok": value, "in_main_process": state.consumer.app.main_pid == os.getpid()}


@Panel.register
def broken(state):
    raise ValueError("broken")


def ask(command, **arguments):
    """Return the reply of the worker that has Celery's default name."""
    name = f"celery@{socket.gethostname()}"
    (reply,) = app.control.broadcast(command, arguments, [name], reply=True, timeout=TIMEOUT)
    return reply[name]


def note_remote_control():
    stats = ask("stats")
    replies = {
        "ping": ask("ping"),
        "echo": ask("echo", value=[1, None]),
        "broken": ask("broken"),
        "unknown": ask("unknown"),
        "active_queues": [queue for queue in ask("active_queues") if queue["name"] != "default"],  # DIDA's own
        "revoked": {"case-revoked", "case-terminate"} <= set(ask("revoked")),
        "stats": [stats["pool"]["max-concurrency"], stats["total"][callback.name], stats["uptime"] >= 0],
    }
    for command, reply in replies.items():
        note("case-control", f"{command} {json.dumps(reply, sort_keys=True)}")


class NotingTask(Task):
    def on_success(self, result, id, *_):
        note(id, "hook on_success")

    def on_failure(self, exception, id, *_):
        note(id, f"hook on_failure {name_of(exception)}")

    def on_retry(self, exception, id, *_):
        note(id, f"hook on_retry {name_of(exception)}")

    def after_return(self, state, result, id, *_):
        note(id, f"hook after_return {state}")


task = partial(app.task, base=NotingTask, bind=True, time_limit=TIMEOUT, soft_time_limit=TIMEOUT)


@task
def callback(self, result):
    return result


@app.task
def errback(request, exception, traceback):
    note(request.id, f"errback {name_of(exception)}")


def hang(id):
    try:
        note(id, "body began")
        time.sleep(TIMEOUT / 12)
    finally:
        note(id, "body finally")


@task
def end(self, how):
    match how:
        case "success":
            get_task_logger("shop").info("working")
            sys.stdout.write("printed\n")
        case "failure":
            raise ValueError("broken")
        case "retry" if not self.request.retries:
            raise self.retry(exc=ValueError("once"), countdown=0)
        case "last_retry":
            raise self.retry(exc=ValueError("always"), countdown=0, max_retries=1)
        case "ignore":
            raise Ignore
        case "reject":
            raise Reject("unwanted")
        case "replace":
            return self.replace(callback.s("replaced"))
        case "bad_result":
            return object()
        case "exit":
            sys.exit(1)
        case "crash":
            sentry_sdk.flush()  # what this process has buffered for other tasks would be lost
            os.kill(os.getpid(), signal.SIGKILL)
        case "terminate" | "kill":
            sentry_sdk.flush()
            hang(self.request.id)
    return how


@task(throws=(KeyError,))
def expected_failure(self, how):
    raise KeyError("expected")


@task(acks_late=True)
def requeue(self, how):
    if not self.request.delivery_info["redelivered"]:
        raise Reject("later", requeue=True)


@task(soft_time_limit=None)
def soft_limit(self, how):
    hang(self.request.id)


@task(soft_time_limit=None, time_limit=None)
def hard_limit(self, how):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # how far it would unwind before SIGKILL depends on the timing
    with suppress(SoftTimeLimitExceeded):
        sentry_sdk.flush()
        time.sleep(TIMEOUT / 8)
    hang(self.request.id)


class AlreadyQueued(Exception):
    pass


class OnceTask(NotingTask):
    """It refuses to be sent, as celery-once does while it holds a lock."""

    def apply_async(self, *args, **options):
        note(options["task_id"], "apply_async refused")
        raise AlreadyQueued


@task(base=OnceTask)
def locked(self):
    pass


def periodic(name, task, *args):
    return {"task": task.name, "schedule": 1, "args": args, "options": {"task_id": f"case-{name}"}}


app.conf.beat_schedule = {
    "case-beat_success": periodic("beat_success", end, BeatLazyFunc(str.lower, "SUCCESS")),
    "case-beat_failure": ScheduleEntry(**periodic("beat_failure", end, "failure"), app=app),
    "case-beat_dropped": periodic("beat_dropped", locked),
}


def wait_for(id, *beginnings):
    give_up = time.monotonic() + TIMEOUT
    while not any(json.dumps([id, each])[:-2] in NOTES.read_text() for each in beginnings):
        assert time.monotonic() < give_up, f"{id} has none of {beginnings}"
        time.sleep(0.05)


def send(how):
    id = f"case-{how}"
    options = {"expires": -1} if how == "expired" else {}
    links = {"link": callback.s().set(task_id=f"{id}-callback"), "link_error": errback.s()}
    if how == "revoked":
        app.control.revoke(id, reply=True, limit=1, timeout=TIMEOUT)
    sentry_sdk.traces.new_trace()
    with sentry_sdk.start_span(name=id):
        result = app.tasks.get(f"{__name__}.{how}", end).apply_async((how,), task_id=id, **links, **options)
    if how in ("terminate", "kill"):
        wait_for(id, "body began")
        stage, info = ask("query_task", ids=[id])[id]
        note(id, f"query_task {stage} {info['name']} {info['args']}")
        result.revoke(terminate=True, signal="SIGKILL" if how == "kill" else None)
    return result


def main():
    start_sentry()
    start_opentelemetry()
    wait_for("worker", "worker_ready")
    results = {how: send(how) for how in sys.argv[1:]}
    for how, result in results.items():
        if how in ("ignore", "reject"):
            wait_for(result.id, "signal task_postrun")
        else:
            wait_for(result.id, "signal task_success", "errback", "signal task_failure", "signal task_revoked")
        if result.successful():
            wait_for(f"{result.id}-callback", "signal task_postrun")
    for name in app.conf.beat_schedule:
        wait_for(name, "apply_entry returned")
        wait_for(name, "apply_async refused", "signal task_postrun")
    note_remote_control()
    for result in results.values():
        meta = app.backend.get_task_meta(result.id, cache=False)
        note(result.id, f"state {meta['status']} {name_of(meta['result'])}")
