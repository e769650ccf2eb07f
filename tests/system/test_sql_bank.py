"""A bank on PostgreSQL makes transfers while its processes die and its commits are cut (`SCENARIO=sql`).

A kill at a random moment seldom falls between a commit and what follows it. Web processes and workers are therefore
killed while a proxy withholds the reply to one of their commits, and the other work that they have is hit at random.
"""

import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.support.postgres import Postgres
from tools.harness.commit_cutter import CommitCutter
from tools.harness.netcat import object_of
from tools.harness.nodes import ROOT, environment, until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.system
ACCOUNTS = 50
CLOSED_ACCOUNT = 0
CUT_SHARE = 0.02
OUTAGE_SECONDS = 1
"""PostgreSQL stays down for longer than one attempt keeps reconnecting."""
WEB = ("web1", "web2")
WORKERS = ("w1", "w2")
VICTIMS = ["web1", "w1", "leader", "web2", "w2", "postgres"]


class Bank:
    """Runs the project in tests/support/sql_bank until the stack closes."""

    def __init__(self, stack, folder, *, protected, storage="s1"):
        shutil.copytree(ROOT / "tests/support/sql_bank", folder, dirs_exist_ok=True)
        self.stack = stack
        self.folder = folder
        self.postgres = stack.enter_context(Postgres())
        self.proxies = {id: stack.enter_context(CommitCutter(self.postgres.port, CUT_SHARE)) for id in WEB + WORKERS}
        self.system = DurableSystem(folder, f"{storage} sc1 sc2 w1 w2", worker="--processes 2 --threads 8")
        stack.push(self.system)
        self.variables = {
            "DJANGO_SETTINGS_MODULE": "bank.settings",
            "BANK_PROTECTED": "1" if protected else "",
            "BANK_SCHEDULERS": ",".join(self.system.urls("scheduler").values()),
            "PGHOST": "127.0.0.1",
            "PGPORT": str(self.postgres.port),
            "PGUSER": self.postgres.user,
            "PGSSLMODE": "disable",
        }
        self.connection = self.connect()
        migration = self.manage(self.variables, "migrate", "--run-syncdb", "--verbosity=0")
        self.system.start(*storage.split(), "sc1", "sc2")
        assert migration.wait(220) == 0
        self.connection.execute("INSERT INTO bank_account SELECT generate_series(1, %s::int), 0", [ACCOUNTS])
        self.allow(0)
        self.processes = {}
        for id in WEB + WORKERS:
            self.start(id)
        until("a scheduler leads", self.system.leader, 60)

    def connect(self):
        connection = self.postgres.connect()
        self.stack.callback(connection.close)
        return connection

    def manage(self, variables, *words):
        process = subprocess.Popen(
            [sys.executable, "-m", "django", *words], cwd=self.folder, env=environment(variables)
        )
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def start(self, id):
        variables = self.variables | {"PGPORT": str(self.proxies[id].port)}
        if id in WEB:
            self.processes[id] = self.manage(variables, "web", id)
        else:
            self.system.more = variables
            self.system.start(id)
            self.processes[id] = self.system.nodes[id]

    def allow(self, transfers):
        """Let the web processes go on until they have committed this many requests in all."""
        (self.folder / "quota").write_text("." * (transfers // len(WEB)))

    def rows(self, query):
        return self.connection.execute(query).fetchall()

    def count(self, source):
        return self.rows(f"SELECT count(*) FROM {source}")[0][0]

    def run(self, transfers, victims):
        """Make the transfers in rounds, with one kill in each, and wait until all work has ended."""
        size = transfers // len(victims)
        for number, victim in enumerate(victims, 1):
            self.run_round(transfers * number // len(victims), size, victim)
        until("all requests are committed", lambda: self.count("bank_request") == transfers, 120)
        until("all work has ended", self.is_idle, 120)

    def run_round(self, quota, size, victim):
        until("the workers catch up", lambda: self.count("bank_entry") >= 2 * (quota - 2 * size), 120)
        self.allow(quota - size // 2)
        until("the round is under way", lambda: self.count("bank_request") >= quota - size * 3 // 4, 120)
        if victim in self.proxies:
            table = "bank_request" if victim in WEB else "bank_entry"
            with self.proxies[victim].holding(f'INSERT INTO "{table}"') as committed:
                self.allow(quota)
                assert committed.wait(60), f"{victim} has not committed anything"
                self.processes[victim].kill()
            self.start(victim)
            return
        self.allow(quota)
        if victim == "postgres":
            self.postgres.kill()
            time.sleep(OUTAGE_SECONDS)
            self.postgres.start()
            self.connection = self.connect()
        else:
            self.system.crash(victim)

    def is_idle(self):
        """Return True if nothing is unsent or open, and no run has added a row between those two checks."""
        rows = self.count("dida_outbox")
        leader = self.system.leader()
        if not leader or self.count("dida_outbox WHERE sent_at IS NULL"):
            return False
        return not self.system.nodes[leader].status()["going_on"] and self.count("dida_outbox") == rows

    def unexpected_failures(self):
        """Return the runs that have failed for another reason than a closed account."""
        reply = self.system.nodes[self.system.leader()].ask('runs {"state": "failed"}')
        return [run for run in object_of(reply)["runs"] if "is closed" not in str(run)]

    def audit(self):
        """Return the entries that are missing, those that are repeated, and those without a committed request."""
        expected = Counter()
        for id, source, target, cents in self.rows("SELECT id, source, target, cents FROM bank_request"):
            expected[id, source, -cents] = 1
            expected[id, source if target == CLOSED_ACCOUNT else target, cents] = 1
        found = Counter(self.rows("SELECT request, account, cents FROM bank_entry"))
        lost = sorted(expected - found)
        doubled = sorted(entry for entry, count in found.items() if count > 1)
        unrequested = sorted(found.keys() - expected.keys())
        routes = dict(self.rows("SELECT route, count(*) FROM bank_request GROUP BY route"))
        cuts = sum((proxy.cuts for proxy in self.proxies.values()), Counter())
        sys.stdout.write(
            f"\ntransfers: {routes}; connections cut at COMMIT: {dict(cuts)}; "
            f"entries: {len(lost)} lost, {len(doubled)} doubled, {len(unrequested)} unrequested\n"
        )
        return lost, doubled, unrequested


@pytest.mark.parametrize(
    ("transfers", "victims", "storage"),
    [
        pytest.param(120, ["web1", "w1", "postgres", "leader"], "s1", marks=pytest.mark.smoke, id="short"),
        pytest.param(5000, VICTIMS * 3, "s1 s2 s3", marks=[pytest.mark.long, pytest.mark.timeout(1200)], id="full"),
    ],
)
def test_each_committed_request_takes_effect_once(tmp_path, transfers, victims, storage):
    with ExitStack() as stack:
        bank = Bank(stack, tmp_path, protected=True, storage=storage)
        bank.run(transfers, victims)
        assert bank.audit() == ([], [], [])
        assert bank.unexpected_failures() == []
        booked = "SELECT coalesce(sum(cents), 0) FROM bank_entry WHERE account = bank_account.id"
        assert bank.count(f"bank_account WHERE balance <> ({booked})") == 0


@pytest.mark.long
def test_without_the_outbox_and_sql_steps_transfers_are_lost_and_doubled(tmp_path):
    with ExitStack() as stack:
        bank = Bank(stack, tmp_path, protected=False)
        bank.run(120, ["web1", "w1"])
        lost, doubled, _ = bank.audit()
    assert lost
    assert doubled
