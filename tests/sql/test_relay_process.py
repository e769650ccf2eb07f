"""The relay in a real worker, with a real scheduler."""

import os
import signal

import pytest

from dida.client.lowlevel import ask_leader
from dida.process.clock import time_of_day
from dida.protocols.wire.relay import KeptRuns
from tests.sql.support.relay import insert, row_of, unsent
from tests.support.apps import System, is_alive, write
from tools.harness.nodes import until

pytestmark = [pytest.mark.system, pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])]

TASKS = """
import dida

@dida.operator
def echo(text: str) -> str:
    return text
"""
STEPS = """
@dida.operator
@db.transaction
def store(text: str) -> str:
    return text

@dida.flow
async def order(flow, text: str) -> str:
    return await flow.call(store, text)
"""
CELERY = """
import os, pathlib, celery.signals

app = celery.Celery(broker="dida://", broker_transport="dida.celery:Transport")

def note(what):
    pathlib.Path(__file__).with_name(f"{what}-{os.getpid()}").touch()

note("imported")
celery.signals.worker_process_init.connect(lambda **details: note("pooled"), weak=False)
"""
CONFIG = '[app]\nmodules = ["tasks"]\n'


def relays(worker):
    return worker.status().get("relays", [])


def relayed(db, client):
    (run,) = insert(db, row_of("hello", created_at=time_of_day()))
    until("it has run", lambda: run in [each["run"] for each in client.runs(state="done")["runs"]])
    return run


@pytest.mark.essential
def test_a_row_starts_one_run_although_its_relay_dies_and_sends_it_again(site, db, tmp_path):
    with System(write(tmp_path, {"tasks.py": site.source + TASKS, "dida.toml": CONFIG + "fork = true"})) as system:
        worker = system.worker()
        with system.connect() as client:
            insert(db, row_of("x", "unknown"))
            run = relayed(db, client)
            assert "no-such-operator" in until("the other is refused", lambda: unsent(db)[0][1])
            os.kill(*relays(worker), signal.SIGKILL)
            db.execute("UPDATE dida_outbox SET sent_at = NULL")
            db.execute("UPDATE dida_receipts SET expires_at = 0")
            until("it is sent again", lambda: len(unsent(db)) == 1)
            assert [each["run"] for each in client.runs()["runs"]] == [run]
            assert ask_leader(client, KeptRuns((run, "gone")))["runs"] == [run]


def test_a_forked_relay_imports_nothing_and_is_no_process_of_the_pool(site, db, tmp_path):
    config = CONFIG + 'celery = "tasks:app"\nfork = true'
    with System(write(tmp_path, {"tasks.py": site.source + TASKS + CELERY, "dida.toml": config})) as system:
        worker = system.worker()
        with system.connect() as client:
            relayed(db, client)
            (relay,) = relays(worker)
            (imported,) = tmp_path.glob("imported-*")
            assert list(tmp_path.glob("pooled-*")) and not (tmp_path / f"pooled-{relay}").exists()
            os.kill(int(imported.name.partition("-")[2]), signal.SIGKILL)
            until("the relay has ended with its parent", lambda: not is_alive(relay))
            relayed(db, client)
            assert len(list(tmp_path.glob("imported-*"))) == 2


@pytest.mark.long
def test_deleting_runs_erases_their_results_and_those_of_their_calls(site, db, tmp_path):
    with System(write(tmp_path, {"tasks.py": site.source + TASKS + STEPS, "dida.toml": CONFIG})) as system:
        system.worker()
        with system.connect() as client:
            relayed(db, client)
            kept, *deleted = runs = [client.submit(name, "secret") for name in ("store", "store", "order")]
            assert [run.result().output for run in runs] == ["secret"] * 3
            assert client.delete_runs(*(run.id for run in deleted)) == 2
    receipts = db.rows("SELECT run_id, result FROM dida_receipts WHERE run_id IS NOT NULL")
    assert len(receipts) == 3
    assert [run for run, result in receipts if "secret" in result] == [kept.id]


@pytest.mark.long
def test_the_relay_follows_reloads_and_is_replaced_when_it_freezes(site, db, tmp_path):
    with System(write(tmp_path, {"tasks.py": TASKS, "dida.toml": CONFIG})) as system:
        worker = system.worker()
        with system.connect() as client:
            assert client.run("x", ["echo"]).result().output == "x"
            assert relays(worker) == []
            write(tmp_path, {"tasks.py": site.source + TASKS})
            relayed(db, client)
            (frozen,) = relays(worker)
            os.kill(frozen, signal.SIGSTOP)
            until("it is killed", lambda: not is_alive(frozen))
            relayed(db, client)
            (outdated,) = relays(worker)
            write(tmp_path, {"tasks.py": site.source + TASKS + "# edited"})
            until("it is replaced", lambda: not is_alive(outdated))
            relayed(db, client)


@pytest.mark.long
def test_a_worker_that_joins_later_relays_for_the_deployment(site, db, tmp_path):
    project = write(tmp_path / "project", {"tasks.py": site.source + TASKS, "dida.toml": CONFIG})
    with System(tmp_path) as system:
        first = system.worker()
        deployed = system.cli("deploy", folder=project)
        assert deployed.returncode == 0, deployed.stderr
        (orphan,) = until("it relays", lambda: relays(first))
        first.kill()
        until("the relay has ended with its worker", lambda: not is_alive(orphan))
        second = system.worker()
        with system.connect() as client:
            relayed(db, client)
        system.cli("deploy", "--clear", folder=project)
        until("nothing is left to relay for", lambda: not relays(second))


@pytest.mark.long
def test_an_operators_folder_has_a_relay_too(site, db, tmp_path):
    with System(write(tmp_path, {"operators/tasks.py": "import dida.sql\n" + site.source + TASKS})) as system:
        system.worker("--operators", "operators")
        with system.connect() as client:
            relayed(db, client)
