"""`dida up --detach` hands its command line to a new interpreter."""

import subprocess
import sys

import pytest

from dida.cli.detach import up_arguments
from dida.cli.local import up
from dida.supervisor.settings import given_flags


@pytest.mark.parametrize("line", ["", "--no-tls --memory", "--tls --label a --label= --data=-d --http 80", "./-script"])
def test_the_background_process_gets_the_same_arguments(line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "-script").touch()
    given = up.make_context("up", line.split()).params
    not_settings = ("script", "browser", "detach", "quiet")
    flags = given_flags({name: value for name, value in given.items() if name not in not_settings})
    assert up.make_context("up", up_arguments(flags, given["script"])).params == given


def test_the_background_process_has_the_streams_that_the_command_lacks(tmp_path):
    interpreter = tmp_path / "python"
    interpreter.write_text("#!/bin/sh\ntrue 8<&0 9>&2 && exit 42\n")
    interpreter.chmod(0o700)
    program = f"""
import os, sys
from dida.cli.detach import continue_in_background
sys.executable = {str(interpreter)!r}
os.closerange(0, 3)
continue_in_background({{}}, None, False)
"""
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=60, check=False).returncode == 42


def test_a_file_of_the_project_does_not_shadow_a_module_of_the_background_process(tmp_path):
    (tmp_path / "click.py").write_text("raise SystemExit('shadowed')")
    program = "from dida.cli.detach import continue_in_background as go; go({'help': True}, None, False)"
    ended = subprocess.run(
        [sys.executable, "-P", "-c", program], cwd=tmp_path, capture_output=True, timeout=60, check=False
    )
    assert b"Usage:" in ended.stdout, ended.stderr
