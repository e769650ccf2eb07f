"""A project under load, and a cluster of three servers to restart."""

from collections import Counter

import pytest

from tests.support.apps import write
from tools.harness.hosts import Hosts, Unmakeable
from tools.harness.machines import machines_on
from tools.harness.nodes import until

STEPS = {"chains1": 2, "chains2": 2, "chains3": 2, "django": 1, "flows": 2}
"""The queues, each with the number of tasks in one of its jobs."""
SERVERS = ("host1", "host2", "host3")
CONFIG = """
data = "data"
worker-nodes = 1
{more}
[app]
modules = ["flows"]
django = "settings"
celery = "jobs:app"
fork = true
""" + "".join(f"[queues.{queue}]\n" for queue in STEPS)
FILES = {
    "settings.py": """
        SECRET_KEY = "not a secret"
        INSTALLED_APPS = ["django_tasks", "shop"]
        TASKS = {"default": {"BACKEND": "dida.django.Backend", "QUEUES": ["default", "django"]}}
    """,
    "shop/__init__.py": "",
    "shop/tasks.py": """
        from django_tasks import task
        from work import work

        @task(queue_name="django")
        def report(name):
            work(name)
    """,
    "jobs.py": """
        import os
        import django
        from celery import Celery
        from work import work

        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
        django.setup()
        app = Celery("jobs", broker="dida://", backend="dida://")
        app.conf.update(broker_transport="dida.celery:Transport", worker_concurrency=2)

        @app.task
        def early(name):
            work(name)

        @app.task(acks_late=True)
        def late(name):
            work(name)
    """,
    "flows.py": """
        import dida
        from work import work

        @dida.operator
        def step(name: str) -> None:
            work(name)

        @dida.flow
        async def order(flow: dida.Flow, job: str) -> None:
            await flow.call(step, f"{job}/0")
            await flow.call(step, f"{job}/1")
    """,
    "work.py": """
        import random, time
        from place import NOTES

        def note(*words):
            with open(NOTES, "a") as file:
                file.write(" ".join(words) + "\\n")

        def work(name):
            note("began", name)
            chance = random.Random(name)
            time.sleep(chance.uniform(1, 10) if chance.random() < 0.1 else 0.3)
            note("ended", name)
    """,
    "load.py": """
        import itertools, os, sys, time
        import dida
        from jobs import early, late
        from place import NOTES, STEPS
        from shop.tasks import report
        from work import note

        BACKLOG = 6
        client = dida.connect()

        def submit(queue, job):
            if queue == "django":
                report.enqueue(f"{job}/0")
            elif queue == "flows":
                client.options(queue=queue).submit("order", job)
            else:
                (early.si(f"{job}/0").set(queue=queue) | late.si(f"{job}/1").set(queue=queue)).delay()

        numbers, open_jobs = itertools.count(), {queue: [] for queue in STEPS}
        while not os.path.exists("stop"):
            with open(NOTES) as file:
                notes = set(file.read().splitlines())
            for queue, jobs in open_jobs.items():
                jobs[:] = [job for job in jobs if f"ended {job}/{STEPS[queue] - 1}" not in notes]
                while len(jobs) < BACKLOG:
                    job = f"{queue}/{next(numbers)}"
                    try:
                        submit(queue, job)
                    except Exception as problem:
                        print(job, repr(problem), file=sys.stderr)
                        break
                    note("acknowledged", job)
                    jobs.append(job)
            time.sleep(0.3)
    """,
}


class Notes:
    """The file in which the load and the tasks of all machines record what they do."""

    def __init__(self, path):
        self.path = path
        path.touch()

    def install(self, machine, more):
        place = f"NOTES = {str(self.path)!r}\nSTEPS = {STEPS}\n"
        write(machine.folder, {**FILES, "place.py": place, "dida.toml": CONFIG.format(more=more)})

    def count(self, event):
        lines = (line.partition(" ") for line in self.path.read_text().splitlines())
        return Counter(name for kind, _, name in lines if kind == event)

    def await_every_queue(self):
        before = self.count("began")

        def served():
            return {name.partition("/")[0] for name in self.count("began") - before}

        until("every queue has begun a task", lambda: served() == set(STEPS), 120)

    def check(self, machine):
        jobs = self.count("acknowledged")
        expected = {f"{job}/{step}" for job in jobs for step in range(STEPS[job.partition("/")[0]])}
        until("no run is open", lambda: '"run"' not in machine("runs --state running -o json"), 180)
        assert '"run"' not in machine("runs --state failed -o json")
        began, ended = self.count("began"), self.count("ended")
        assert [name for name, count in began.items() if count > 1] == []
        assert ended == began
        assert expected - ended.keys() == set()
        print(f"{len(jobs)} jobs were acknowledged, and {len(ended)} tasks ran once")  # noqa: T201


@pytest.fixture
def servers(tmp_path):
    try:
        hosts = Hosts(len(SERVERS), 0)
    except Unmakeable as problem:
        pytest.skip(f"network namespaces can't be made here: {problem}")
    machines = list(machines_on(hosts, SERVERS, tmp_path).values())
    yield machines
    for machine in machines:
        machine.power_off()
    hosts.end()
