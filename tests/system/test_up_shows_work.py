"""`dida up` in the foreground and `dida logs --follow` show the work, and a reader that stalls holds nothing up."""

import subprocess

import pytest

from tests.system.support.up import DIDA, dida
from tools.harness.nodes import environment, free_port, until

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.usefixtures("fresh_interpreters")]
NOISY = """
import dida

@dida.operator
def noisy(text: str) -> str:
    print(text * 400_000)
    return text
"""


def test_the_work_is_shown_and_a_full_pipe_does_not_prevent_the_exit(tmp_path):
    dida(tmp_path, "init")
    (tmp_path / "operators/noisy.py").write_text(NOISY)
    followed = tmp_path / "followed"
    place = {"cwd": tmp_path, "env": environment(), "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([*DIDA, "up", "--ports", str(free_port())], stdout=subprocess.PIPE, **place) as up:
        try:
            until("it has started", (tmp_path / ".dida/system.json").exists, 60)
            with followed.open("w") as file, subprocess.Popen([*DIDA, "logs", "-f"], stdout=file, **place) as logs:
                try:
                    assert dida(tmp_path, "run", "Ada", "welcome")[0] == 0
                    assert dida(tmp_path, "run", "x", "noisy")[0] == 0
                    until("the end is shown", lambda: "noisy succeeded" in followed.read_text())
                finally:
                    logs.terminate()
            up.terminate()
            assert up.wait(40) == 130
        finally:
            up.kill()
        text = up.stdout.read()
    assert [text.count(f" welcome {kind}") for kind in ("started", "succeeded")] == [1, 1]
    assert "noisy | xxx" in text
    assert "printed: xxx" in (tmp_path / ".dida/logs/w1.log").read_text()
