"""What the command `dida` does before it asks any node."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from tools.harness.nodes import free_port


@pytest.mark.system
@pytest.mark.parametrize(
    ("text", "status", "said"),
    [
        ("class AOperator:\n    def process_record(self, meta, input, previous):\n        pass\n", 0, "ok, AOperator"),
        ("x = 1\n", 0, "ops.py: decorate a function with `@dida.operator`"),
        ("class AOperator:\n    def process_record(self:\n", 2, "line 2: '(' was never closed"),
    ],
)
def test_a_file_of_operators_is_checked(text: str, status: int, said: str, tmp_path: Path) -> None:
    """The operators are named, or the mistake with its line."""
    file = tmp_path / "ops.py"
    file.write_text(text)
    done = CliRunner().invoke(main, ["check", str(file)])
    assert (done.exit_code, said in done.output) == (status, True), done.output


def test_a_value_with_a_minus_sign() -> None:
    """It is a value, not an option."""
    done = CliRunner().invoke(main, ["put", "key", "-5", "--url", f"localhost:{free_port()}"])
    assert "cannot connect to" in done.output


@pytest.mark.system
@pytest.mark.parametrize(
    ("statement", "status"),
    [("await f.call(a)", 0), ("f.on_failure(a)", 0), ("f.call(a)", 2), ("f.options(queue='q').map(a, [])", 2)],
)
def test_check_finds_a_call_that_a_flow_does_not_await(statement, status, tmp_path):
    file = tmp_path / "ops.py"
    file.write_text(f"import dida\n@dida.flow\nasync def trip(f):\n    {statement}\n")
    done = CliRunner().invoke(main, ["check", str(file)])
    assert done.exit_code == status
    assert ("line 4 of the flow trip would do nothing" if status else "ok, trip") in done.output


@pytest.mark.system
@pytest.mark.parametrize(
    ("text", "status", "said"),
    [
        ('data = "data"\n[queues.mail]\nrate = "2/s"', 0, "dida.toml: ok"),
        ('dta = "data"', 2, "did you mean data?"),
        ('operators = "nowhere"', 2, "nowhere is not a directory"),
        ("[worker]\nthread = 1", 2, "did you mean threads?"),
        ('[schedules.s]\noperators = "a"', 2, "either cron or every"),
    ],
)
def test_check_reads_a_project_file(text, status, said, tmp_path, monkeypatch):
    monkeypatch.setattr("dida.cli.local._become_puppetmaster", lambda *words: None)  # it would replace this process
    (tmp_path / "dida.toml").write_text(text)
    done = CliRunner().invoke(main, ["check", str(tmp_path / "dida.toml")])
    assert (done.exit_code, said in done.output) == (status, True), done.output
