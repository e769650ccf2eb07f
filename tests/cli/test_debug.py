"""`dida debug` against a real system."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import chdir, closing
from pathlib import Path

import pytest
from sqlalchemy import MetaData, create_engine

import dida
import dida.sql
from tools.harness.nodes import free_port

pytestmark = pytest.mark.system


def python(root, *words, input="", **variables):
    options = {"cwd": root, "env": os.environ | variables, "capture_output": True, "text": True, "timeout": 90}
    return subprocess.run([sys.executable, *words], input=input, check=False, **options)


def command(root, *words, **options):
    return python(root, "-m", "dida.cli.main", *words, **options)


def rows(root, sql):
    with closing(sqlite3.connect(root / "shop.db")) as connection:
        return connection.execute(sql).fetchall()


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = shutil.copytree(Path(__file__).parents[1] / "support/debugged", tmp_path_factory.mktemp("debug") / "shop")
    (root / "results").mkdir()
    rows(root, "CREATE TABLE orders (item)")
    metadata, engine = MetaData(), create_engine(f"sqlite:///{root}/shop.db")
    dida.sql.tables(metadata)
    metadata.create_all(engine)
    engine.dispose()
    try:
        started = command(root, "up", "--detach", f"--ports={free_port()}")
        assert started.returncode == 0, started.stderr
        yield root
    finally:
        command(root, "down")


@pytest.fixture
def client(root):
    with chdir(root), dida.connect() as client:
        yield client


@pytest.mark.release
@pytest.mark.parametrize("durable", [pytest.param(False, marks=pytest.mark.long), True])
def test_a_step_keeps_its_seeds_and_changes_nothing(root, client, durable):
    client.state.set("stock", 5)
    failed = client.options(durable=durable).run({"item": "tea"}, ["reserve"]).outcome()
    done = command(root, "debug", failed.id, input="y\n", FIXED="1")
    assert done.returncode == 0, done.stderr
    seeds, key, stock = json.loads(done.stdout)
    assert seeds in failed.reason
    assert key.startswith(f"{failed.id}-0-debug-")
    assert (stock, client.state.get("stock", int)) == (4, 5)
    assert done.stderr.count("not sent: inflate") == 1
    assert client.runs().runs[0].run == failed.id


@pytest.mark.release
def test_a_step_sends_nothing_through_the_outbox(root, client):
    failed = client.run("tea", ["announce"]).outcome()
    done = command(root, "debug", failed.id, input="y\n", FIXED="1")
    assert (done.returncode, done.stderr.count("not sent: inflate")) == (0, 1), done.stderr
    assert client.runs().runs[0].run == failed.id
    assert rows(root, "SELECT * FROM dida_outbox") == []


@pytest.mark.long
@pytest.mark.parametrize("durable", [False, True])
def test_a_later_async_step_stops_at_its_breakpoint_with_its_large_input(root, client, durable):
    failed = client.options(durable=durable).run("ab", ["inflate", "measure"]).outcome()
    assert "dida debug" in failed.reason
    done = command(root, "debug", failed.id, "--yes", input="p words[:4]\nc\n")
    assert "'abab'" in done.stdout, done.stderr
    assert done.stdout.endswith("2000000\n")


def test_the_failed_sql_call_of_a_flow_needs_consent_and_rolls_back(root, client):
    failed = client.submit("checkout").outcome()
    refused = command(root, "debug", failed.id, FIXED="1")
    assert refused.returncode == 2
    for warning in ("treat them as new", "subprocesses", "SQL outside", "task's id"):
        assert warning in refused.stderr
    assert "not sent:" not in refused.stderr
    done = command(root, "debug", failed.id, "--yes", FIXED="1")
    assert done.returncode == 0, done.stderr
    assert "not sent: shop.mail" in done.stderr
    assert rows(root, "SELECT * FROM orders") == rows(root, "SELECT * FROM dida_outbox") == []


def test_pdb_has_the_variables_of_a_celery_task_whose_result_stays(root, client):
    python(root, "-c", "import shop; shop.mail.apply_async(['ann'], task_id='letter')")
    client.find(client.runs(tags={"task_id": "letter"}).runs[0].run).outcome()
    result = root / "results/celery-task-meta-letter"
    before = result.read_bytes()
    done = command(root, "debug", "letter", "--yes", "--pdb", input="p value.upper()\nq\n")
    assert "'ANN'" in done.stdout, done.stderr
    assert done.returncode == 1
    assert result.read_bytes() == before
