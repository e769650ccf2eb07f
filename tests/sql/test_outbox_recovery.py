"""An outbox through a backup, a drill and a recovery, with the commands that an operator uses."""

import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

pytestmark = [pytest.mark.system, pytest.mark.long]

CODE = """
import sqlalchemy.orm
import dida.sql

engine = sqlalchemy.create_engine("sqlite:///{folder}/shop.db")
Session = sqlalchemy.orm.sessionmaker(engine)
db = dida.sql.SQLAlchemy(Session)

@dida.operator
def mail(text: str) -> None:
    with open("{folder}/mails", "a") as file:
        print(text, file=file)

def migrate():
    metadata = sqlalchemy.MetaData()
    dida.sql.tables(metadata)
    metadata.create_all(engine)

def send(text, **options):
    with Session.begin() as session:
        return db.using(session).options(**options).submit(mail, text)
"""


class Shop(Machine):
    def __init__(self, folder):
        super().__init__(folder, "127.0.60.1")
        (self.folder / "shop.py").write_text(CODE.format(folder=self.folder))
        (self.folder / "mails").touch()
        ports = min(free_port() for _ in range(16))
        settings = f'data = "data"\nports = {ports}\nworker-nodes = 1\nstorage-nodes = 1\n'
        (self.folder / "dida.toml").write_text(settings + '[app]\nmodules = ["shop"]\n')

    def evaluate(self, *calls):
        code = f"from shop import *; print({', '.join(calls)})"
        return subprocess.check_output([sys.executable, "-c", code], cwd=self.folder, text=True).split()

    def mails(self):
        return sorted((self.folder / "mails").read_text().split())

    def sql(self, statement):
        with closing(sqlite3.connect(self.folder / "shop.db")) as connection, connection:
            return connection.execute(statement).fetchall()

    def wait_for(self, line, expected):
        until(f"dida {line} prints {expected!r}", lambda: expected in self.run(line)[1], 30)


@pytest.fixture
def shops(tmp_path):
    made = [Shop(tmp_path / "live"), Shop(tmp_path / "drill")]
    yield made
    for each in made:
        each.power_off()


def test_a_drill_sends_nothing_and_a_recovery_brings_back_only_the_lost_runs(shops, tmp_path):
    live, drill = shops
    _, saved, refused = live.evaluate("migrate()", "send('saved')", "send('refused', queue='missing')")
    live.sql("UPDATE dida_outbox SET created_at = created_at - 60")
    live("up --detach")
    live.wait_for("outbox", "missing")
    assert "unsent for over a minute" in live.run("status")[1]
    assert "dropped 1 row" in live(f"outbox drop {refused}")
    assert "no outbox has" in live.refused(f"outbox drop {refused}")
    live.wait_for("status", "healthy")
    live.wait_for(f"show {saved}", "done")
    live(f"backup create {tmp_path}/backups")

    lost, deleted = live.evaluate("send('lost')", "send('deleted')")
    for run in (lost, deleted):
        live.wait_for(f"show {run}", "done")
    live(f"runs delete {deleted}")
    assert sorted(live.sql("SELECT run_id FROM dida_outbox")) == sorted([(saved,), (lost,)])
    live.power_off()
    (waiting,) = live.evaluate("send('waiting')")

    shutil.copy(live.folder / "shop.db", drill.folder)
    drill(f"recover {tmp_path}/backups --new-cluster")
    drill("up --detach")
    drill("queue resume default")
    drill.wait_for("status", "belongs to another system")
    assert "adopt" in drill.refused("outbox resend --since 1h")
    assert "discarded 3 rows" in drill("outbox adopt --discard")
    (own,) = drill.evaluate("send('drill')")
    drill.wait_for(f"show {own}", "done")
    assert drill.mails() == ["drill"]
    drill.power_off()

    assert "dida outbox resend" in live(f"recover {tmp_path}/backups")
    live("up --detach")
    live.wait_for("status", "sends nothing since the recovery")
    assert json.loads(live("outbox -o json"))["outboxes"][0]["unsent"] == 1
    assert "adopted; resending 2 rows" in live("outbox resend --since 1h")
    for run in (lost, waiting):
        live.wait_for(f"show {run}", "done")
    assert live.mails() == ["deleted", "lost", "lost", "saved", "waiting"]
    live.wait_for("status", "healthy")
