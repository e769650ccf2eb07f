"""The commands that start runs and end them, against a whole system."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from tests.support.whole import Whole
from tools.harness.nodes import environment, until

pytestmark = pytest.mark.system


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
    program = f"""
import dida
d = dida.connect("{url}")
for _ in d.map(["0", "8"], ["Sleeps"], at_once=2):
    while all(run["state"] != "going on" for run in d.runs()["runs"]):  # the two start in either order
        pass
    break
"""
    subprocess.run([sys.executable, "-c", program], env=environment(), check=True, timeout=30)
    with dida.connect(url) as d:
        running = [run["run"] for run in d.runs()["runs"] if run["state"] == "going on"]
    assert running, "the program waited for its runs"
    assert CliRunner().invoke(main, ["cancel", *running, "--url", url]).exit_code == 0


def test_map_is_interrupted(url: str, tmp_path: Path) -> None:
    (tmp_path / "inputs").write_text("2\n2\n")
    words = [sys.executable, "-m", "dida.cli.main", "map", str(tmp_path / "inputs"), "Sleeps", "--url", url]
    with dida.connect(url) as d, subprocess.Popen(words, env=environment(), stderr=subprocess.DEVNULL) as command:
        before = len(d.runs()["runs"])
        until("its runs have begun", lambda: len(d.runs()["runs"]) == before + 2)
        command.send_signal(signal.SIGINT)
        assert command.wait(60) == 130
        assert d.runs()["runs"][0]["state"] == "going on"


def run(url: str, *words: str, input: str | None = None) -> tuple[int, str]:
    done = CliRunner().invoke(main, words, input, env={"DIDA_URL": url})
    return done.exit_code, done.output


def test_show_has_the_traceback(url: str) -> None:
    """`run` has the reason alone."""
    status, text = run(url, "run", "oops", "Fails")
    assert (status, text.count("\n")) == (1, 1)
    shown = run(url, "show", text.split()[2])[1]
    assert "raise ValueError(input)" in shown and shown.count('File "') == 1


def test_show_says_by_its_status_that_it_has_waited_too_briefly(url: str) -> None:
    id = run(url, "run", "5", "Sleeps", "--detach")[1].strip()
    assert [run(url, "show", id, *words)[0] for words in ((), ("--wait", "0.1"))] == [0, 4]
    run(url, "cancel", id)


def test_the_runs_of_a_map_are_found_by_their_application(url: str, tmp_path: Path) -> None:
    (tmp_path / "naps").write_text("operator Sleeps 0\n")
    assert run(url, "map", "-", "--app", str(tmp_path / "naps"), input="0\n0\n")[0] == 0
    assert len(run(url, "runs", "--app", "naps", "-o", "value")[1].split()) == 2


def test_a_shell_finds_a_node_by_its_id(url: str) -> None:
    assert '"id":"s2"' in run(url, "shell", "s2", input="status\n")[1]
    status, text = run(url, "shell", "s9")
    assert status == 2 and "one of s1, s2" in text


def test_history_by_the_url_of_the_profile(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".config/dida").mkdir(parents=True)
    (tmp_path / ".config/dida/profile.toml").write_text(f'url = "{url}"')
    run("", "put", "past", "a")
    run("", "cas", "past", "a", "b")
    assert run("", "history", "past", "-o", "value") == (0, "b\na\n")


@pytest.mark.parametrize(("words", "shown"), [(("top",), "sc1"), (("watch", "seen"), r"-> new\x1b]0;")])
def test_what_goes_on_until_ctrl_c(url: str, tmp_path: Path, words: tuple[str, ...], shown: str) -> None:
    output = tmp_path / "output"
    command = [sys.executable, "-m", "dida.cli.main", *words, "--url", url]
    with output.open("w") as file, subprocess.Popen(command, env=environment(), stdout=file) as process:
        try:
            until("it is shown", lambda: run(url, "put", "seen", "new\x1b]0;") and shown in output.read_text())
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130


def shell(url, script):
    """Run a shell script in which `dida` is the real command."""
    script = f'dida() {{ "{sys.executable}" -m dida.cli.main "$@"; }}; {script}'
    return subprocess.run(["bash", "-c", script], env={**environment(), "DIDA_URL": url}, capture_output=True)


def test_piped_values_are_exact(url):
    value = "\x1b[31mréd €\x1b[0m\r\n "
    run(url, "put", "c", value)
    done = shell(url, "dida get c; PYTHONIOENCODING=latin-1 dida get c -o value; dida run c ReaderOperator")
    assert done.stdout == f"{value}\n".encode() * 3


@pytest.mark.parametrize("words", [("get", "\x1b]0;"), ("cas", "\x1b]0;", "a", "b"), ("run", "\x1b]0;", "Fails")])
def test_messages_escape_control_characters(url, words):
    text = run(url, *words)[1]
    assert "\x1b" not in text and r"\x1b]0;" in text


def test_a_cut_listing_says_so_on_standard_error(url):
    for key in ("cut/1", "cut/2"):
        run(url, "put", key, "v")
        run(url, "run", "0", "Sleeps")
    for command in ("list cut/", "runs"):
        done = shell(url, f"dida {command} --limit 1 -o value")
        assert done.stdout.count(b"\n") == 1 and b"--limit" in done.stderr


def test_show_prints_a_long_output_in_full(url):
    run(url, "put", "long", "x" * 5000)
    id = run(url, "run", "long", "ReaderOperator", "--detach")[1].strip()
    assert f"output    {'x' * 5000}\n" in run(url, "show", id, "--wait", "10")[1]


def test_arguments_with_a_minus_sign(url):
    run(url, "put", "-7", "-1")
    assert run(url, "cas", "-7", "-1", "-2", "-ojson")[0] == 0
    assert run(url, "cas", "-7", "-2", "--craete")[0] == 2
    assert run(url, "run", "-7", "ReaderOperator") == (0, "-2\n")
    run(url, "put", "-7", "-hello")
    assert run(url, "get", "-7") == (0, "-hello\n")


def test_files_saved_by_notepad(url, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    profile = tmp_path / ".config/dida/profile.toml"
    profile.parent.mkdir(parents=True)
    profile.write_bytes(b'\xef\xbb\xbfurl = "%s"\r\n' % url.encode())
    assert run("", "put", "stock", "12")[0] == 0
    Path("input").write_bytes(b"\xef\xbb\xbfstock\r\n")
    assert run("", "run", "@input", "ReaderOperator") == (0, "12\n")
    assert run("", "run", "-", "ReaderOperator", input="stock\r\n".encode("utf-16")) == (0, "12\n")
    profile.write_text(f'URL = "{url}"')
    assert run("", "get", "stock") == (2, f"dida: {profile}: unknown setting 'URL': did you mean url?\n")


@pytest.mark.release
@pytest.mark.parametrize("command", ["run @", "run - <", "map ", "run x --app "])
def test_a_huge_input_is_refused_in_one_line(url, tmp_path, command):
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(1_200_000_000)
    done = shell(url, f"ulimit -v 1000000; dida {command}{tmp_path}/huge {'' if 'app' in command else 'Sleeps'}")
    assert (done.returncode, done.stderr.count(b"\n")) == (2, 1) and b"too large" in done.stderr


def test_map_with_limited_address_space(url):
    done = shell(url, "ulimit -v 1000000; yes 0 | head -200 | dida map - Sleeps --at-once 200")
    assert (done.returncode, done.stdout) == (0, b"0\n" * 200), done.stderr


@pytest.mark.parametrize("options", [[], ["--delay", "0.01s"], ["--detach"]])
def test_map_reports_every_line_around_one_that_is_too_long(url, options):
    lines = "0\n" + "0" * 3_000_000 + "\n" + "0\n" * 120
    done = CliRunner().invoke(main, ["map", "-", "Sleeps", "--url", url, *options], lines)
    first, second, *rest = done.stdout.splitlines()
    outputs = [first, *rest]
    if "--detach" in options:
        with dida.connect(url) as d:
            outputs = [d.find(id).result().output for id in outputs]
    assert (done.exit_code, outputs) == (1, ["0"] * 121)
    assert second.startswith("failed: line-too-long") and "line 2 " in done.stderr


def test_map_names_the_line_at_which_queueing_stopped(url, monkeypatch):
    """The lines before it will run, so repeating the whole command would run them twice."""
    start = dida.Client.run

    def run_unless_full(self, input, *rest):
        if input == "0.01":
            raise dida.errors.Unavailable("the backlog is full")
        return start(self, input, *rest)

    monkeypatch.setattr(dida.Client, "run", run_unless_full)
    status, text = run(url, "map", "-", "Sleeps", "--delay", "0.01s", input="0\n0\n0.01\n0\n")
    assert status == 3 and "stopped at line 3 " in text and "the backlog is full" in text


@pytest.mark.parametrize("command", ["run", "map"])
def test_deadline(url, command):
    status, text = run(url, command, "-", "Sleeps", "--deadline", "0.2", input="5\n")
    assert status == 1 and "0.2 s" in text


def test_run_waits_as_long_as_the_run_takes(url, monkeypatch):
    monkeypatch.setattr("dida.cli.runs.WAIT_INTERVAL", 0.1)
    assert run(url, "run", "0.6", "Sleeps") == (0, "0.6\n")
    assert run(url, "run", "5", "Sleeps", "--timeout", "0.1")[0] == 4


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["run", "Sleeps", '{"a": 1}'], "the input comes first"),
        (["queues"], "Did you mean 'queue'?"),
    ],
)
def test_a_mistyped_command_gets_a_hint(url, words, hint):
    done = CliRunner().invoke(main, [*words, "--url", url])
    assert done.exit_code == 2
    assert hint in done.output


@pytest.mark.parametrize("text", ["Eve", "Eve Smith", "12"])
def test_an_operator_before_its_input_gets_a_hint(url, text):
    swapped, wrong = (CliRunner().invoke(main, ["run", first, text, "--url", url]) for first in ("Sleeps", "nothing"))
    assert "the input comes first" in swapped.output
    assert swapped.output.startswith(wrong.output.strip())
    assert "the input comes first" not in wrong.output
    assert swapped.exit_code == wrong.exit_code != 0


def test_deploying_a_project_without_an_app_ships_only_its_operators(url, tmp_path):
    assert CliRunner().invoke(main, ["init", str(tmp_path)]).exit_code == 0
    (tmp_path / "dida.toml").write_text('data = "data"')
    done = CliRunner().invoke(main, ["deploy", str(tmp_path), "--url", url])
    CliRunner().invoke(main, ["deploy", "--clear", "--url", url])
    assert "(1 file)" in done.output


def test_map_shows_progress_on_a_terminal(url):
    screen, terminal = os.openpty()
    words = [sys.executable, "-m", "dida.cli.main", "map", "-", "Sleeps", "--url", url]
    with open(screen, "rb", buffering=0) as shown, open(terminal, "wb") as stderr:
        done = subprocess.run(words, input=b"0\n0\n0\n", env=environment(), stdout=subprocess.PIPE, stderr=stderr)
        text = b""
        while b"3 runs" not in text and not done.returncode:
            text += shown.read(4096)
    assert (done.returncode, done.stdout) == (0, b"0\n0\n0\n")
    assert b"3/3" in text


def test_a_number_without_a_unit_deletes_nothing(url: str) -> None:
    """`--until 30` would be 30 seconds, and a Unix time an age of decades. Listings have always taken seconds."""
    for words in (["delete", "--until", "30"], ["delete", "--since", "1796000000"], ["--until", "30"]):
        done = CliRunner().invoke(main, ["runs", *words, "--url", url])
        assert (done.exit_code, "add a unit" in done.output) == (2, True), done.output
    assert CliRunner().invoke(main, ["runs", "--since", "30", "--url", url]).exit_code == 0
    assert "swap them" in CliRunner().invoke(main, ["runs", "--since", "1d", "--until", "30d", "--url", url]).output


def test_old_runs_are_shown_with_their_time(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever searches last month's runs can tell them apart, by a time that `--since` takes and by their tags."""
    with dida.connect(url) as d:
        run = d.options(tags={"customer": "dated"}).run("0", ["Sleeps"]).outcome().id
        start = d.find(run).status()["start"]

    def shown(*words: str) -> str:
        return CliRunner().invoke(main, [*words, "--url", url]).output

    time = f"{datetime.fromtimestamp(start, UTC):%Y-%m-%dT%H:%M}Z"
    assert "customer=dated" in shown("runs", "--tag", "customer=dated")
    assert time not in shown("runs", "--tag", "customer=dated") + shown("show", run)
    monkeypatch.setattr("dida.process.clock.time_of_day", lambda: start + 86_400)
    assert time in shown("runs", "--tag", "customer=dated", "--since", time)
    assert f"  submitted {time}\n" in shown("show", run)
