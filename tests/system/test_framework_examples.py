"""The Django and the FastAPI example, with DIDA installed from its wheel."""

import os
import re
import shutil
import threading
from contextlib import contextmanager
from typing import NamedTuple

import psycopg
import pytest
from attrs import evolve

import dida
from dida.worker.server.bundles import MAX_IDLE_VERSIONS
from tests.support.apps import System, runners, write
from tests.support.installed import install
from tests.support.manual import Place
from tests.support.postgres import Postgres
from tests.support.readers import Reader, all_blocks
from tools.harness.nodes import ROOT, until
from tools.harness.secured import SECURED

pytestmark = [pytest.mark.smoke, pytest.mark.skipif(SECURED, reason="the examples run without TLS")]


class Example(NamedTuple):
    name: str
    package: str
    task: str
    edit: tuple[str, str]
    """A change of its tasks.py that turns the first of `outputs` into the second."""
    outputs: tuple[str, str]
    make_tables: str
    table: str
    rows: str
    """SQL for a row for each number `n`."""


DJANGO = Example(
    "django_polls",
    "polls",
    "count_votes",
    ("{choice}: {votes}", "{choice} has {votes}"),
    ("tea: 1", "tea has 1"),
    "python manage.py migrate",
    "polls_question",
    "(id, text, published, is_open, summary) SELECT n, '', now(), true, ''",
)
FASTAPI = Example(
    "fastapi_shop",
    "src/shop",
    "write_invoice",
    ("PRICE = 4", "PRICE = 5"),
    ("2 x tea: 8 EUR", "2 x tea: 10 EUR"),
    "cd src; python -c 'from shop import models, database as db; db.Base.metadata.create_all(db.engine)'",
    "orders",
    "(id, item, count) SELECT n, 'tea', 1",
)
each_example = pytest.mark.parametrize("example", [DJANGO, FASTAPI], ids=lambda each: each.name)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    return install(tmp_path_factory.mktemp("installed"))


def copy(example, folder):
    left_by_readers = shutil.ignore_patterns(".dida", "data", "*.sqlite3", "*.db", "__pycache__")
    shutil.copytree(ROOT / "examples" / example.name, folder, ignore=left_by_readers, dirs_exist_ok=True)


@pytest.mark.release
@each_example
def test_an_example_runs_reloads_deploys_and_rolls_back(example, installed, tmp_path):
    copy(example, tmp_path)
    variables = {"PATH": f"{installed}/bin:{os.environ['PATH']}", "PYTHONPATH": ""}
    with Reader(place := Place(tmp_path, forking=False, variables=variables)) as reader:
        assert place.shell("python -c 'import dida; print(dida.__file__)'").startswith(str(installed))
        for block in all_blocks(tmp_path / "README.md"):
            text = re.sub(r"^(pytest|uvicorn)", r"python -m \1", block.text)  # their scripts are not lent
            reader.follow(evolve(block, text=text))

        def output():
            return place.shell(f"dida run 1 {example.task}").splitlines()[-1]  # after any warning

        tasks, (old, new) = tmp_path / example.package / "tasks.py", example.outputs
        tasks.write_text((original := tasks.read_text()).replace(*example.edit))
        assert output() == new
        place.shell("dida deploy")
        tasks.write_text(original)
        assert output() == new
        place.shell("dida deploy")
        assert output() == old
        place.shell("dida deploy --rollback")
        assert output() == new


@contextmanager
def on_postgres(example, folder):
    """Yield the server, a system with one worker, and a client. The example's table has the rows 1 to 200."""
    copy(example, folder)
    with Postgres() as server, System(folder) as system, system.connect() as d:
        variables = {"PGHOST": "127.0.0.1", "PGPORT": str(server.port), "PGUSER": "postgres", "PGDATABASE": "postgres"}
        variables["DATABASE_URL"] = "postgresql+psycopg://"
        Place(folder, variables=variables).shell(example.make_tables)
        with connect(server) as database:
            database.execute(f"INSERT INTO {example.table} {example.rows} FROM generate_series(1, 200) n")
        system.worker("--app", "dida.toml", more=variables)
        yield server, system, d


def connect(server):
    return psycopg.connect(host="127.0.0.1", port=server.port, user="postgres")


@pytest.mark.release
@each_example
def test_a_restart_of_postgresql_affects_only_the_task_in_flight(example, tmp_path):
    with on_postgres(example, tmp_path) as (server, _, d):

        def attempts():
            runs = [d.options(durable=True).submit(example.task, id) for id in range(1, 101)]
            return {run.result().steps[0].attempt for run in runs}

        assert attempts() == {1}
        locker = connect(server)
        locker.execute(f"LOCK TABLE {example.table}")
        in_flight = d.options(durable=True).submit(example.task, 200)
        until("it waits for the lock", lambda: locker.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
        # A shutdown ends sessions in any order. If the locker's went first, the task could finish undisturbed.
        locker.execute("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted")
        server.restart()
        locker.close()
        outcome = in_flight.outcome()
        assert "OperationalError" in outcome.reason or outcome.steps[0].attempt > 1
        assert attempts() == {1}


VERSIONED = """
import importlib

import dida
from prometheus_client import Counter

from .config import VERSION

CALLS = Counter("calls", "Fails if this module is executed twice.")


@dida.operator
def versions(id: int) -> list[int]:
    CALLS.inc()
    {call}
    return [{version}, VERSION, importlib.import_module(f"{{__package__}}.late").VERSION]


@dida.flow
async def waits(flow) -> list[int]:
    await flow.signal("go")
    return [VERSION, *await flow.call(versions, 200)]
"""


@pytest.mark.release
@each_example
def test_deploys_and_rollbacks_under_load_fail_no_run_and_mix_no_versions(example, tmp_path):
    rounds = MAX_IDLE_VERSIONS + 3  # more versions than a worker keeps

    def deploy(version):
        call = "count_votes.call(id)" if example is DJANGO else "write_invoice(id)"
        files = {
            "config.py": f"VERSION = {version}",
            "late.py": "from .config import VERSION",
            "tasks.py": tasks + VERSIONED.format(version=version, call=call),
        }
        write(package, files)
        d.deploy(tmp_path)

    def load(id):
        while not done.is_set():
            try:
                results.append(d.options(durable=id % 2 == 0).call("versions", id))
            except dida.Error as problem:
                results.append(problem)

    with on_postgres(example, tmp_path) as (_, system, d):
        tasks = ((package := tmp_path / example.package) / "tasks.py").read_text()
        deploy(0)
        flow, results, done = d.submit("waits"), [], threading.Event()
        until("the flow waits", lambda: flow.status().phase == "waiting")
        threads = [threading.Thread(target=load, args=[id]) for id in range(1, 5)]
        for thread in threads:
            thread.start()
        try:
            for version in range(1, rounds + 1):
                deploy(version)
                assert d.call("versions", 100) == [version] * 3
                d.rollback()
                assert d.call("versions", 100) == [0] * 3
        finally:
            done.set()
            for thread in threads:
                thread.join()
        assert [each for each in results if isinstance(each, Exception) or len(set(each)) != 1] == []
        assert len({each[0] for each in results}) > rounds / 2
        deploy(rounds + 1)
        flow.signal("go")
        assert flow.value() == [0] * 4
        until("idle versions are closed", lambda: len(runners(system.workers[0])) <= MAX_IDLE_VERSIONS + 2)
