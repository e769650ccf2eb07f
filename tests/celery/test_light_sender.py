"""What a process loads and asks when it sends its first task."""

import json
import socketserver
import subprocess
import sys
import threading

import pytest
from celery import Celery
from kombu.exceptions import OperationalError

from dida.client.sending import shared

MAX_OWN_MODULES = 103
NOT_FOR_SENDERS = (
    "attr",
    "twisted",
    "cryptography",
    "kombu.matcher",
    "dida.celery.chords",
    "dida.celery.control",
    "dida.client.requests.health",
    "dida.client.connections.membership",
    "dida.client.storage.operations",
    "dida.client.sync",
    "dida.functions.context",
    "dida.functions.definition",
    "dida.functions.encoding",
    "dida.sql.database",
    "dida.worker",
)
DELAY = """
from celery import Celery

app = Celery(broker=f"dida://{sys.argv[1]}", backend=sys.argv[2] or None)
app.conf.broker_transport = "dida.celery:Transport"

@app.task(name="shop.echo")
def echo(number): ...

echo.delay(1)
"""
ENQUEUE = """
import django
from django.conf import settings

settings.configure(TASKS={"default": {"BACKEND": "dida.django.Backend", "OPTIONS": {"url": sys.argv[1]}}})
django.setup()
from django_tasks import task

@task
def echo(number): ...

echo.enqueue(1)
"""


class Scheduler(socketserver.StreamRequestHandler):
    """Accepts every request, and notes its verb."""

    def handle(self):
        for line in self.rfile:
            verb = line.split()[0].decode()
            self.server.verbs.append(verb)
            nodes = {"schedulers": [{"id": "scheduler", "url": f"http://{self.server.url}"}]}
            reply = {"system": json.dumps(nodes), "run": 'r1 {"durable": true}'}.get(verb, "")
            self.wfile.write(f"ok {reply}\r\n".encode())


@pytest.fixture
def server():
    """A server that has a port, but refuses connections until `serve` is called."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Scheduler, bind_and_activate=False) as server:
        server.server_bind()
        server.daemon_threads = True
        server.url = f"127.0.0.1:{server.server_address[1]}"
        server.verbs = []
        server.thread = threading.Thread(target=server.serve_forever, args=[0.01])
        yield server
        shared.close_all()
        if server.thread.is_alive():
            server.shutdown()


def serve(server):
    server.server_activate()
    server.thread.start()


@pytest.fixture
def app(server):
    with Celery(broker=f"dida://{server.url}", set_as_current=False) as app:
        app.conf.broker_transport = "dida.celery:Transport"
        yield app


@pytest.mark.parametrize(
    ("program", "backend"), [(DELAY, ""), (DELAY, "dida://"), (ENQUEUE, "")], ids=["celery", "results", "django"]
)
def test_a_first_send_loads_and_asks_only_what_it_needs(server, tmp_path, program, backend):
    serve(server)
    command = [sys.executable, "-c", f"import sys\n{program}\nprint(*sys.modules)", server.url, backend]
    loaded = subprocess.run(command, cwd=tmp_path, check=True, stdout=subprocess.PIPE, text=True).stdout.split()
    assert server.verbs == ["system", "run"]
    assert [name for name in NOT_FOR_SENDERS if name in loaded] == []
    assert len([name for name in loaded if name.partition(".")[0] == "dida"]) <= MAX_OWN_MODULES


@pytest.mark.parametrize("check", ["connect", "ensure_connection"])
def test_a_health_check_fails_on_the_connection_that_a_failed_send_has_opened(server, app, check):
    with app.connection_for_write() as connection:
        for _ in range(2):
            with pytest.raises(OperationalError, match=r"cannot send shop\.echo"):
                app.send_task("shop.echo", connection=connection)
        assert len(connection.transport.channels) == 1
        with pytest.raises(OperationalError, match="cannot connect"):
            getattr(connection, check)()
        serve(server)
        getattr(connection, check)()
    assert server.verbs == ["system", "workers"]
