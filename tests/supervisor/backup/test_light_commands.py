"""Loading the ledger would add a tenth to the time of a small backup."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize("words", [["verify"], ["create", "--url=127.0.0.1:1"]], ids=["verify", "create"])
def test_a_command_that_recovers_nothing_does_not_load_the_ledger(words, tmp_path):
    command = [sys.executable, "-X", "importtime", "-m", "dida.cli.main", "backup", *words, str(tmp_path)]
    imports = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stderr
    assert "dida.supervisor.backup.references" in imports
    assert "dida.scheduler.ledger" not in imports
