"""Names of files reach the terminal as text."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main

NAME = "a\x1b]0;b"


@pytest.mark.parametrize("words", [("init", NAME), ("ca", "init", "--folder", NAME)])
def test_paths_are_escaped(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    output = CliRunner().invoke(main, words).output
    assert "\x1b" not in output and r"a\x1b]0;b" in output
