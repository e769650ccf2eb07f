"""A command refuses an option that it would ignore, or warns of one that has less effect than it seems to."""

from contextlib import nullcontext

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main


@dida.task
def shout(text: str) -> str:
    return text.upper()


@dida.flow
async def relay(flow: dida.Flow, text: str) -> str:
    return text


@pytest.fixture(autouse=True)
def d(dida_client, monkeypatch):
    for module in ("runs", "cancel", "retry", "failures"):
        monkeypatch.setattr(f"dida.cli.{module}.system", lambda url, **_: nullcontext(dida_client))
    monkeypatch.setattr("dida.client.sync.failure_groups", lambda *_: {"failures": [], "total": 0})
    for function in (shout, relay):
        dida_client.submit(function, "known").value()
    return dida_client


def invoke(line, status=0):
    result = CliRunner().invoke(main, line, input="a\nb\n", catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result


@pytest.mark.parametrize("command", ["run a shout", "map - shout"])
@pytest.mark.parametrize("option", ["--priority 0", "--delay 0", "--delay 0s", "--queue ''", "--queue-key ''"])
def test_a_zero_leaves_a_run_plain_with_a_warning(d, command, option):
    d.pause_queue("default")
    result = invoke(f"{command} {option} --tag a=b")
    assert result.stdout.startswith("A\n")
    assert result.stderr.count(option) == result.stderr.count("add --durable") == 1


@pytest.mark.parametrize(
    "line",
    [
        "run a shout",
        "run a shout --priority -1",
        "run a shout --priority 0 --durable",
        "run a shout --priority 0 --delay 1s --detach",
        "run a shout --delay 0 --queue default",
        "run a relay --priority 0",
        "map - shout --priority 0 --detach",
        "map - relay --priority 0",
    ],
)
def test_a_run_that_is_durable_or_has_no_such_option_gets_no_warning(line):
    assert "--durable" not in invoke(line).stderr


@pytest.mark.parametrize("filters", ["--phase cancelled", "--phase cancelled --task shout"])
def test_deleting_by_phase_keeps_the_runs_of_other_phases(d, filters):
    kept = {run.run for run in d.runs().runs}
    d.options(delay=60).submit(shout, "late").cancel()
    assert invoke(f"runs delete {filters}").stdout == "deleted 1 run\n"
    assert {run.run for run in d.runs().runs} == kept


@pytest.mark.parametrize("command", ["runs", "runs delete", "cancel", "retry --failed", "failures"])
def test_every_command_refuses_a_repeated_filter(command):
    assert invoke(f"{command} --task shout --task relay", 2).stderr.count("--task was given 2 times") == 1


@pytest.mark.parametrize(
    ("first", "last"),
    [
        ("--task shout", "--operator relay"),
        ("--queue mail", "--queue default"),
        ("--app a", "--app b"),
        ("--cause 1234", "--cause abcd"),
        ("--since 1h", "--since 2h"),
        ("--until 1h", "--until 2h"),
        ("--state failed", "--state done"),
        ("--phase failed", "--phase done"),
        ("--key a", "--key b"),
        ("--expected", "--no-expected"),
    ],
)
def test_a_repeated_filter_is_a_usage_error(first, last):
    once, twice = invoke(f"runs {last} -o value"), invoke(f"runs {first} {last} -o value", 2)
    assert not once.stderr and not twice.stdout
    assert f"{first.split()[0]} was given 2 times" in twice.stderr


def test_tags_may_be_repeated():
    assert not invoke("runs --tag a=1 --tag b=2").stderr


def test_completion_does_not_warn(capsys):
    main.get_command(None, "runs").make_context("runs", ["--task=a", "--task=b"], resilient_parsing=True)
    assert not capsys.readouterr().err
