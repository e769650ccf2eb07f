"""The commands that start runs and end them, against a whole system."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from tests.support.nodes import environment, until
from tests.support.whole import Whole


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    whole = Whole(tmp_path_factory.mktemp("whole"))
    yield f"localhost:{whole.port}"
    whole.end()


def test_a_wrong_run_among_others(url: str) -> None:
    """The others are cancelled, and the wrong one is named."""
    with dida.connect(url) as d:
        runs = [d.run("2", ["Sleeps"]).id for _ in range(2)]
        done = CliRunner().invoke(main, ["cancel", runs[0], "nosuch", runs[1], "--url", url])
        cancelled = "".join(f"run {run} is cancelled\n" for run in runs)
        assert (done.exit_code, done.output) == (1, f"{cancelled}dida: no-such-run: nosuch\n")
        assert [run["state"] for run in d.runs()["runs"]] == ["failed", "failed"]


def test_a_program_may_leave_its_runs_alone(url: str) -> None:
    """It ends although some of those that `map` has started go on."""
    program = f'import dida\nfor _ in dida.connect("{url}").map(["0", "2", "2"], ["Sleeps"], at_once=2): break\n'
    begun = time.monotonic()
    subprocess.run([sys.executable, "-c", program], env=environment(), check=True, timeout=30)
    with dida.connect(url) as d:
        newest = d.runs()["runs"][0]
    assert newest["state"] == "going on", f"the program has waited for {time.monotonic() - begun:.1f} s"


def test_map_is_interrupted(url: str, tmp_path: Path) -> None:
    (tmp_path / "inputs").write_text("2\n2\n")
    words = [sys.executable, "-m", "dida.cli.main", "map", str(tmp_path / "inputs"), "Sleeps", "--url", url]
    with dida.connect(url) as d, subprocess.Popen(words, env=environment(), stderr=subprocess.DEVNULL) as command:
        before = len(d.runs()["runs"])
        until("its runs have begun", lambda: len(d.runs()["runs"]) == before + 2)
        command.send_signal(signal.SIGINT)
        assert command.wait(10) == 130
        assert d.runs()["runs"][0]["state"] == "going on"


def run(url: str, *words: str, input: str | None = None) -> tuple[int, str]:
    done = CliRunner().invoke(main, words, input, env={"DIDA_URL": url})
    return done.exit_code, done.output


def test_show_has_the_traceback(url: str) -> None:
    """`run` has the reason alone."""
    status, text = run(url, "run", "oops", "Fails")
    assert (status, text.count("\n")) == (1, 1)
    assert "raise ValueError(input)" in run(url, "show", text.split()[2])[1]
