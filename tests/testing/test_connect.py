"""`connect()` in a test reaches the test's system, or says that it does not."""

import asyncio
import sys

import pytest
from celery import Celery
from kombu.exceptions import OperationalError
from starlette._utils import is_async_callable
from starlette.background import BackgroundTasks
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

import dida
from dida.client.connections.driver import Driver
from dida.client.system_client import connect_system
from dida.errors import UserError
from dida.sql.sender import envelope_for, row_for
from dida.testing import local_client
from tests.support.apps import write

URL = "localhost:1"


class RealSystemReached(Exception):
    """Raised in place of opening a socket."""


@pytest.fixture(autouse=True)
def real_system(monkeypatch):
    def refuse(*args):
        raise RealSystemReached

    monkeypatch.setenv("DIDA_URL", URL)
    for module in ("sync", "aio", "system_client"):
        monkeypatch.setattr(f"dida.client.{module}.Conversation", refuse)
    monkeypatch.setattr("dida.client.connections.under_test.session.notices", set())


@pytest.fixture
def setting(monkeypatch):
    monkeypatch.setattr("dida.client.connections.under_test.session.connect", "test")


@dida.task
def stock(ctx: dida.Context) -> int:
    return ctx.state.get("book", int)


def blocking(*urls):
    with dida.connect(*urls) as d:
        d.state.set("book", 3)
        assert d.submit(stock).value() == 3
    d.options(priority=1).close()


async def restock(connecting):
    async with await connecting as d:
        await d.state.set("book", 3)
        assert await (await d.submit(stock)).value() == 3


def on_asyncio(*urls):
    asyncio.run(restock(dida.aio.connect(*urls)))


def on_twisted(*urls):
    ends = []
    Deferred.fromCoroutine(restock(connect_system(Clock(), *urls))).addBoth(ends.append)
    if ends[0] is not None:
        ends[0].raiseException()


every_client = pytest.mark.parametrize("use", [blocking, on_asyncio, on_twisted])


@every_client
def test_the_setting_leads_to_the_test_system_which_outlasts_the_client(setting, dida_client, use, caplog):
    use()
    assert dida_client.state.get("book", int) == 3
    assert stock.enqueue().value() == 3
    assert not caplog.records


@every_client
def test_the_setting_refuses_to_connect_without_a_test_system(setting, use):
    with pytest.raises(UserError, match=r"dida_client.*dida_connect = real"):
        use()


@every_client
def test_a_url_still_leads_to_a_real_system(setting, dida_client, use, caplog):
    with pytest.raises(RealSystemReached):
        use(URL)
    assert "real system" in caplog.text


@every_client
def test_the_real_system_is_announced_if_the_configuration_asks_for_it(dida_client, use, caplog):
    with pytest.raises(RealSystemReached):
        use()
    [text] = caplog.messages
    assert "dida_connect = real" in text
    assert "test_connect.py line" in text


def test_a_test_without_a_test_system_connects_in_silence(caplog):
    with pytest.raises(RealSystemReached):
        blocking()
    assert not caplog.records


def test_dida_debug_is_not_taken_for_a_test(dida_client, monkeypatch, caplog):
    monkeypatch.setattr(Driver, "stand_in", dida_client.system)
    with pytest.raises(RealSystemReached):
        blocking()
    assert not caplog.records


def test_the_innermost_test_system_is_reached(setting, dida_client):
    with local_client() as inner:
        blocking()
        assert inner.state.get("book", int) == 3
    assert dida_client.state.get("book", int, default=0) == 0


@dida.task
def blocking_task() -> None:
    blocking()


@dida.task
async def async_task() -> None:
    await restock(dida.aio.connect())


@pytest.mark.parametrize("task", [blocking_task, async_task])
def test_a_task_may_connect(setting, dida_client, task):
    task.enqueue().value()
    assert dida_client.state.get("book", int) == 3


@pytest.fixture
def run_pytest(tmp_path, monkeypatch):
    def run(files, plugins=("-pdida.pytest_plugin",)):
        monkeypatch.chdir(write(tmp_path, files))
        options = ["--disable-plugin-autoload", "--import-mode=importlib", "--assert=plain", "--capture=sys"]
        options += ["-pno:faulthandler", "-pno:unraisableexception"]
        return pytest.main(["-q", "-Werror", *options, *plugins])

    monkeypatch.setenv("PYTEST_CURRENT_TEST", "")  # the inner session deletes it
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    yield run
    for name in ("conftest", "test_routes"):
        sys.modules.pop(name, None)


ROUTES = """
import contextlib, dida, pytest

def route():
    with contextlib.suppress(Exception):
        dida.connect()

@pytest.fixture
def web():
    route()

def test_in_the_body(dida_client): route()
def test_in_an_earlier_fixture(web, dida_client): pass
def test_innocent(dida_client): pass
def test_deliberate(): route()
"""


def test_the_summary_lists_the_tests_which_pass_even_if_warnings_are_errors(run_pytest, capsys):
    assert run_pytest({"pytest.ini": "[pytest]\ndida_connect = real", "test_routes.py": ROUTES}) == 0
    listed = [line for line in capsys.readouterr().out.splitlines() if "::" in line]
    assert listed == ["test_routes.py::test_in_the_body", "test_routes.py::test_in_an_earlier_fixture"]


def test_the_default_holds_from_the_first_conftest_to_the_end_of_the_session(run_pytest):
    files = {
        "pytest.ini": "",
        "conftest.py": "import dida, pytest\nwith pytest.raises(dida.DidaError, match='dida_connect'): dida.connect()",
        "test_routes.py": "import dida\ndef test_it(dida_client): dida.connect()",
    }
    assert run_pytest(files) == 0
    with pytest.raises(RealSystemReached):
        blocking()


def test_a_misspelled_setting_runs_no_test(run_pytest, capsys):
    assert run_pytest({"pytest.ini": "[pytest]\ndida_connect = tset"}) == pytest.ExitCode.USAGE_ERROR
    assert "write test or real" in capsys.readouterr().err


def test_the_setting_holds_if_a_conftest_loads_the_plugin(run_pytest):
    files = {
        "pytest.ini": "[pytest]\ndida_connect = test",
        "conftest.py": "pytest_plugins = ['dida.pytest_plugin']",
        "test_routes.py": "import dida\ndef test_it(dida_client): dida.connect()",
    }
    assert run_pytest(files, plugins=()) == 0


def test_the_real_system_is_announced_beside_a_local_client(caplog):
    with local_client(), pytest.raises(RealSystemReached):
        blocking()
    assert "real system" in caplog.text


def test_a_test_client_is_reached_without_pytest(monkeypatch):
    monkeypatch.setattr("dida.client.connections.under_test.session.connect", "")
    with local_client() as d:
        blocking()
        assert d.state.get("book", int) == 3


@pytest.mark.parametrize(
    "send",
    [
        lambda: stock.enqueue(),
        lambda: asyncio.run(stock.aenqueue()),
    ],
    ids=["enqueue", "aenqueue"],
)
def test_no_send_reaches_the_system_of_dida_url(setting, send):
    with pytest.raises(UserError, match="this test would use your real system"):
        send()


def test_an_outbox_row_is_stored_as_sent(setting):
    assert row_for(envelope_for("", "stock", {}))["sent_at"] is not None


def test_the_asyncio_client_works_with_background_tasks(dida_client, setting):
    async def respond():
        async with await dida.aio.connect() as d:
            background = BackgroundTasks()
            background.add_task(d.storage.write, "book", "3")
            background.add_task(d.submit, stock)
            await background()
            assert is_async_callable(d.runs) and not is_async_callable(d.find) and not is_async_callable(d.options)

    asyncio.run(respond())
    assert [run["state"] for run in dida_client.runs().runs] == ["done"]


@pytest.mark.parametrize("is_in_code", [False, True])
def test_celery_reaches_no_address_from_its_settings(setting, monkeypatch, is_in_code):
    def refuse(destination):
        raise RealSystemReached

    monkeypatch.setattr("dida.client.sending.shared._connection_to", refuse)
    if not is_in_code:
        monkeypatch.setenv("CELERY_BROKER_URL", f"dida://{URL}")
    with Celery(broker=f"dida://{URL}", set_as_current=False, fixups=[]) as app:
        app.conf.update(broker_transport="dida.celery:Transport", task_publish_retry=False)
        with pytest.raises(OperationalError, match="would use your real system"):
            app.send_task("anything")
