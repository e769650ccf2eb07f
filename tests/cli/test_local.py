"""What the command `dida` does before it asks any node."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from tools.harness.nodes import free_port


@pytest.mark.parametrize(
    ("text", "status", "said"),
    [
        ("class AOperator:\n    def process_record(self, meta, input, previous):\n        pass\n", 0, "ok, AOperator"),
        ("x = 1\n", 0, "ok, no class with a method process_record"),
        ("class AOperator:\n    def process_record(self:\n", 2, "line 2: '(' was never closed"),
    ],
)
def test_a_file_of_operators_is_checked(text: str, status: int, said: str, tmp_path: Path) -> None:
    """It is read, not executed."""
    file = tmp_path / "ops.py"
    file.write_text(text)
    done = CliRunner().invoke(main, ["check", str(file)])
    assert (done.exit_code, said in done.output) == (status, True), done.output


def test_a_value_with_a_minus_sign() -> None:
    """It is a value, not an option."""
    done = CliRunner().invoke(main, ["put", "key", "-5", "--url", f"localhost:{free_port()}"])
    assert "cannot connect to" in done.output
