"""`dida check` reports what a later command would refuse, and what steps would share."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.machine.project.config import app_config

pytestmark = pytest.mark.system

APP = '[app]\nmodules = ["shop"]\n'
PUBLIC = '[gateway]\npublic-name = "shop.example"\npublic-certificate = "a.pem"\npublic-key = "a.key"'
SHOP = """
import decimal, sqlite3
from contextvars import ContextVar
from dida.functions.large import may_block

connection, tenant = ContextVar("connection"), ContextVar("tenant")

class Audit:
    events = ContextVar("events")

def setup():
    connection.set(sqlite3.connect(":memory:"))
    Audit.events.set([])
    tenant.set(("acme", 1))
    may_block.set([])
    decimal.getcontext().prec = 5
"""


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(config):
        (tmp_path / "shop.py").write_text(SHOP)
        (tmp_path / "dida.toml").write_text(config)
        return CliRunner().invoke(main, ["check"])

    return run


@pytest.mark.parametrize(
    ("config", "error"),
    [
        ('[gateway]\npublic-name = "shop.example"', "[gateway]: give all of --public-name"),
        ("[storage]\nwrite-concern = 3\nreplication-factor = 2", "a key is held by 2"),
        ("[storage]\nping-interval = 900\nping-timeout = 900", "at least twice"),
        (APP + '[worker]\nmodules = "shop"', "give only one"),
        ("[worker]\nimport-timeout = 300", "move it to [app]"),
    ],
)
def test_what_a_later_command_refuses_is_an_error(check, config, error):
    done = check(config)
    assert done.exit_code == 2
    assert error in done.stderr


def test_a_project_that_runs_but_cannot_be_deployed_gets_a_warning(check):
    done = check('data = "data"\n' + APP + 'path = [".", ".."]\n[storage]\nwrite-concern = 3')
    assert done.exit_code == 0
    assert "outside the project" in done.stderr


def test_mutable_values_in_the_applications_context_variables_get_a_warning(check):
    done = check(APP + 'setup = "shop:setup"\n[access]')
    assert done.exit_code == 0
    first, second = done.stderr.splitlines()
    assert "'connection'" in first
    assert "'events'" in second


@pytest.mark.parametrize(
    ("config", "warning"),
    [
        ("[storage]\nwrite-concern = 4", "a key is held by 3"),
        (PUBLIC, "needs TLS"),
        ("tls = true\n" + PUBLIC, "a.pem"),
        ('[gateway]\ntokens = "tokens"', "needs TLS"),
        ('[gateway]\nlisten = "0.0.0.0"', "insecure-network"),
        ('[worker]\noperators = "nowhere"', "no such folder"),
    ],
)
def test_what_works_with_a_flag_or_on_another_machine_is_a_warning(check, config, warning):
    done = check(config)
    assert done.exit_code == 0
    assert warning in done.stderr


@pytest.mark.parametrize(
    "config",
    [
        "ports = " + "[" * 5000 + "]" * 5000,
        APP + "labels = " + "{a = " * 5000 + "1" + "}" * 5000,
        "[queues.mail]\nrate" + ".a" * 2000 + " = 1",
    ],
    ids=["arrays", "inline tables", "dotted keys"],
)
def test_a_deeply_nested_file_is_refused_in_one_line(check, tmp_path, config):
    done = check(config)
    assert (done.exit_code, done.output) == (2, "dida: dida.toml is nested too deeply: flatten its arrays and tables\n")
    assert bool(app_config(tmp_path)) == config.startswith(APP)


@pytest.mark.parametrize(
    ("table", "most", "error"),
    [
        ("[queues.q{}]\n", 999, "1,001 queues, including default, but a system takes 1,000"),
        ('[schedules.s{}]\noperators = "echo"\nevery = "1h"\n', 1000, "1,001 schedules, but a system takes 1,000"),
    ],
    ids=["queues", "schedules"],
)
def test_more_queues_or_schedules_than_a_system_takes_are_refused(check, table, most, error, monkeypatch):
    monkeypatch.setattr("dida.scheduler.ledger.declared.schedules.MAX_SCHEDULES", 1000)
    assert check("".join(map(table.format, range(most)))).exit_code == 0
    done = check("".join(map(table.format, range(most + 1))))
    (line,) = done.output.splitlines()
    assert done.exit_code == 2
    assert error in line
