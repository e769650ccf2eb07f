"""The puppetmaster's commands: every way to write them down, and every way to get them wrong."""

import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dida.base.addresses import Address
from dida.base.versions import Version
from dida.cli import main
from dida.console.data_files import parse_data, parse_inputs
from dida.console.puppetmaster.commands import COMMANDS, HelpCommand
from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.commands.expectations import ExpectCommand, ExpectRunCommand, WaitCommand
from dida.console.puppetmaster.commands.faults import CrashCommand, DebugCommand, StopCommand
from dida.console.puppetmaster.commands.loading import PopulateCommand
from dida.console.puppetmaster.commands.nodes import SchedulerCommand, StorageCommand, WorkerCommand
from dida.console.puppetmaster.commands.queries import ListGlobalCommand, ListServerCommand, StatusCommand
from dida.console.puppetmaster.commands.records import ReadCommand, UpdateIfCommand, WriteCommand
from dida.console.puppetmaster.commands.runs import ClientCommand, MapCommand, RunCommand
from dida.console.puppetmaster.files import find_file, read_file
from dida.console.puppetmaster.script import first_members, in_order, parse_command, parse_script
from dida.errors import UserError


@pytest.mark.parametrize(
    ("text", "command"),
    [
        ("scheduler sc1 http://localhost:2000", SchedulerCommand("sc1", Address("localhost", 2000))),
        ("scheduler 1 localhost:2000 5", SchedulerCommand("1", Address("localhost", 2000), "5")),
        ("storage s1 tcp://localhost:5001 100", StorageCommand("s1", Address("localhost", 5001), 100)),
        ("worker\tw1   HTTP://LOCALHOST:4001/ 0  ", WorkerCommand("w1", Address("localhost", 4001), 0)),
        ("client 23 app", ClientCommand("23", "app")),
        ("populate data # the four records", PopulateCommand("data")),
        ("status", StatusCommand()),
        ("listServer s1", ListServerCommand("s1")),
        ("listglobal", ListGlobalCommand()),
        ("debug", DebugCommand()),
        ("stop s1", StopCommand("s1")),
        ("read 13", ReadCommand("13")),
        ("READ 13 4.1", ReadCommand("13", Version(4, 1))),
        ('write "my key" "a value"', WriteCommand("my key", "a value")),
        ('updateif k "" new', UpdateIfCommand("k", "", "new")),
        ("updateIfValueIs k 1 2", UpdateIfCommand("k", "1", "2")),
        ("run 13 AddOperator", RunCommand("13", ("AddOperator",))),
        ('run "a b" AddOperator  IncrementOperator', RunCommand("a b", ("AddOperator", "IncrementOperator"))),
        ('client "hello world" "my app"', ClientCommand("hello world", "my app")),
        ('"client" "" app', ClientCommand("", "app")),
        ('populate "my data" # the four records', PopulateCommand("my data")),
        ('expect "my key" "a  b"', ExpectCommand("my key", "a  b")),
        ('expect k a "b  c"', ExpectCommand("k", "a b  c")),
        ('expect-run LAST done "a b"', ExpectRunCommand(0, "done", "a b")),
        ('map "my app" "my inputs"', MapCommand("my app", "my inputs")),
        ("storage s1 localhost:5001", StorageCommand("s1", Address("localhost", 5001), 0)),
        ("worker w1 localhost:4001", WorkerCommand("w1", Address("localhost", 4001), 0)),
        ("wait_interval 5000", WaitCommand(5000)),
        ("crash 1", CrashCommand("1")),
        ("wait 1000", WaitCommand(1000)),
        ("", None),
        ("   # only a comment", None),
    ],
)
def test_forms(text: str, command: Command | None) -> None:
    """Every command is understood, with any blanks, any form of URL and any kind of id."""
    assert parse_command(text) == command


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("clinet 23 app", "unknown command 'clinet': did you mean client?"),
        ("listserver1 s1", "unknown command 'listserver1': did you mean listServer?"),
        ("frobnicate", "unknown command 'frobnicate': help lists the commands"),
        ("res", "unknown command 'res': did you mean resume or restart?"),
        ("stat", "unknown command 'stat': did you mean status?"),
        ("exit", "unknown command 'exit': did you mean quit?"),
        ("KILL s1", "unknown command 'KILL': did you mean crash?"),
        ("client 23", "expected client INPUT APP_FILE, got 1 word after client"),
        ("status now please", "expected status [--json], got 2 words after status"),
        ("status now", "unexpected 'now': only --json may follow"),
        ("help clinet", "unknown command 'clinet': did you mean client?"),
        ("wait long", "invalid number of milliseconds 'long': write one from 0 to 86400000"),
        ("wait -1", "invalid number of milliseconds '-1': write one from 0 to 86400000"),
        ("wait 99999999999999999999", "invalid number of milliseconds"),
        ("storage s1 localhost 5", "invalid URL 'localhost': expected http://HOST:PORT"),
        ("storage s1 localhost:70000 5", "invalid port in 'localhost:70000': choose one from 1 to 65535"),
        ("worker w=1 localhost:4001 5", "invalid node id 'w=1'"),
        ('worker "w 1" localhost:4001 5', "invalid node id 'w 1': write one word of up to 100 characters, without '='"),
        ('crash ""', "invalid node id ''"),
        ('client "hello world app', "missing double quote: the string that begins at column 8"),
        ('listServer s1 "', "missing double quote: the string that begins at column 15"),
        ("read 13 4", "invalid version '4': write number.replica, as in 4.1"),
        ("run 13 Add/Operator", "invalid class name 'Add/Operator': write it as in the operator's file"),
        ("run 13", "expected run INPUT OPERATOR…, got 1 word after run"),
        ("updateif 13 1", "expected updateif KEY OLD NEW, got 2 words after updateif"),
        ("get 13", "unknown command 'get': did you mean read?"),
        ("retry r2", "unknown command 'retry': use dida retry in a shell"),
        ("workers w1", "unknown command 'workers': did you mean worker? If not, use dida workers in a shell"),
        ("stop", "expected stop ID, got 0 words after stop"),
        ("wai", "unknown command 'wai': did you mean wait?"),
        ("scheduler sc1 localhost:2000 soon", "unexpected 'soon' after the scheduler's URL"),
    ],
)
def test_mistakes(text: str, message: str) -> None:
    """Each mistake is one line that says what is wrong and what to write."""
    with pytest.raises(UserError) as caught:
        parse_command(text)
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


def test_script_syntax() -> None:
    """BOM, CRLF, blank lines, comments and a missing final newline are fine; lines keep their numbers."""
    lines = parse_script(b"\xef\xbb\xbfscheduler sc localhost:2000 0\r\n\r\n# note\r\n  wait \t 5\nclinet\nstatus")
    assert [(line.number, line.text) for line in lines] == [
        (1, "scheduler sc localhost:2000 0"),
        (4, "wait 5"),
        (5, "clinet"),
        (6, "status"),
    ]
    assert [bool(line.problem) for line in lines] == [False, False, True, False]
    assert str(lines[1]) == "script line 4: wait 5"
    (quoted,) = parse_script(b'client   "hello  world"  app # note')
    assert str(quoted) == 'script line 1: client "hello  world" app'


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_utf_16(encoding: str) -> None:
    """What an editor, or a shell's `>`, has saved as UTF-16 is read, as its byte-order mark says what it is."""
    mark = "" if encoding == "utf-16" else "\ufeff"
    (line,) = parse_script(f"{mark}client añ app\r\n".encode(encoding))
    assert (line.number, line.command) == (1, ClientCommand("añ", "app"))


def test_ends_of_lines() -> None:
    """A line may end in any of the three ways."""
    assert [line.number for line in parse_script(b"status\rstatus\r\n\nstatus\n")] == [1, 2, 4]


def test_bytes_that_are_no_text() -> None:
    """A script that is not text is refused, with the number of the line."""
    with pytest.raises(UserError, match=r"not text in UTF-8 \(line 2\)"):
        parse_script(b"status\nclient \xff app\nstatus\n")


@given(st.binary(max_size=200))
def test_any_bytes(data: bytes) -> None:
    """No text makes the parser fail."""
    for line in parse_script(data.decode("latin-1").encode()):
        assert (line.command is None) == bool(line.problem)


def test_first_members() -> None:
    """The first members are the nodes named before the first other command, wherever the scheduler stands."""
    lines = parse_script(
        b"storage 1 localhost:5001 0\nnonsense\nstorage 2 localhost:5002 0\nscheduler s localhost:2000\n"
        b"wait 5\nstorage 3 localhost:5003 0\n"
    )
    assert [node.id for node in first_members(lines)] == ["1", "2", "s"]


@pytest.mark.parametrize(
    ("script", "order"),
    [
        (b"client 1 app\nwait 5\nscheduler s localhost:2000\nstatus\n", [3, 1, 2, 4]),
        (b"scheduler s localhost:2000\nclient 1 app\n", [1, 2]),
        (b"client 1 app\n", [1]),
        (b"map app inputs\nscheduler s localhost:2000\n", [2, 1]),
    ],
)
def test_late_scheduler(script: bytes, order: list[int]) -> None:
    """A scheduler that comes behind the clients is started before them; nothing else changes its place."""
    assert [line.number for line in in_order(parse_script(script))] == order


def test_data_file() -> None:
    """Only the first comma splits; blank lines are skipped; empty values are values."""
    assert parse_data(b"13,1\r\n\r\n14,one, two \nempty,", "data") == (
        (1, "13", "1"),
        (3, "14", "one, two"),
        (4, "empty", ""),
    )


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"13,1\n14\n", "d.txt line 2: missing comma in '14': write key,value"),
        (b"\xff,1", "d.txt is not text in UTF-8 (line 1)"),
    ],
)
def test_bad_data_file(data: bytes, message: str) -> None:
    """A faulty data line is told with file and line."""
    with pytest.raises(UserError) as caught:
        parse_data(data, "d.txt")
    assert message in str(caught.value)


def test_file_of_inputs() -> None:
    """One input a line, with the number of its line; blank lines are skipped, nothing else is."""
    assert parse_inputs(b"\xef\xbb\xbf13\r\n\r\n  # 23, 24 \nlast", "inputs") == (
        (1, "13"),
        (3, "# 23, 24"),
        (4, "last"),
    )


@pytest.mark.parametrize(
    ("data", "message"),
    [(b"13\n\xff\n", "i.txt is not text in UTF-8 (line 2)"), (b"\n \n", "i.txt: missing input: write one per line")],
)
def test_bad_file_of_inputs(data: bytes, message: str) -> None:
    """A faulty line is told with file and line; a file without an input is a mistake, too."""
    with pytest.raises(UserError) as caught:
        parse_inputs(data, "i.txt")
    assert str(caught.value).startswith(message)


def test_file_search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Files are sought in the current folder, then in the given folders and below; a near name is suggested."""
    below = tmp_path / "pmscripts" / "apps"
    below.mkdir(parents=True)
    (below / "baseline_app").write_text("below")
    monkeypatch.chdir(tmp_path)
    assert read_file("baseline_app", ["pmscripts"]) == (os.path.join("pmscripts", "apps", "baseline_app"), b"below")
    assert find_file("apps/baseline_app", ["pmscripts"]) == os.path.join("pmscripts", "apps", "baseline_app")
    (tmp_path / "baseline_app").write_text("here")
    assert read_file("baseline_app", ["pmscripts"]) == ("baseline_app", b"here")
    (tmp_path / "baseline_app").unlink()
    with pytest.raises(UserError) as caught:
        find_file("baseline_ap", ["pmscripts"])
    assert "did you mean baseline_app (in pmscripts/apps)?" in str(caught.value)


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("numbers", "cannot find file 'numbers' in the current folder or below it: did you mean numbers.csv?"),
        (
            "more/lettres.csv",
            "cannot find file 'more/lettres.csv' in the current folder or below it: did you mean more/letters.csv?",
        ),
        ("more", "cannot read 'more': it is a folder, name a file in it"),
        ("zzz", "cannot find file 'zzz' in the current folder or below it: check the name"),
        (
            "nowhere/numbers.csv",
            "cannot find file 'nowhere/numbers.csv' in the current folder or below it: check the name",
        ),
    ],
)
def test_files_that_are_not_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, problem: str) -> None:
    """A file of nearly that name is suggested where it was sought, and a folder is told to be one."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "more").mkdir()
    for path in ("numbers.csv", "more/letters.csv"):
        (tmp_path / path).touch()
    with pytest.raises(UserError) as caught:
        find_file(name, [])
    assert str(caught.value) == problem


@pytest.mark.parametrize("text", ["listServer s1 --json", "LISTSERVER --json s1"])
def test_json(text: str) -> None:
    """--json may stand anywhere; elsewhere it is a word like others."""
    assert parse_command(text) == ListServerCommand("s1", json=True)
    assert parse_command("client --json app") == ClientCommand("--json", "app")


def test_help_of_a_command() -> None:
    """The command may be written in any case."""
    assert [parse_command("help"), parse_command("help LISTglobal")] == [
        HelpCommand(),
        HelpCommand("listGlobal"),
    ]


@pytest.mark.parametrize(
    "value", ['{"a": "b", "c": 1}', '[ "a" , "b" ]', '{"a": "b #1"}', '"a", "b"', 'say "hi" or "ho"!']
)
def test_expected_values_keep_their_quotes(value):
    assert parse_command(f'expect "a key" {value} # note').value == value
    assert parse_command(f"expect-run LAST done {value}").text == value


def test_a_word_with_balanced_quotes_is_literal():
    assert parse_command('client "a","b" app').input == '"a","b"'


def test_the_format_of_populate_may_come_first():
    assert parse_command("populate --csv f") == parse_command("populate f --csv") != parse_command("populate f")


@pytest.mark.parametrize("word", [word for words in main.COMMANDS.values() for word in words])
def test_a_command_of_dida_is_pointed_to(word: str) -> None:
    """Unless the console has it too, under that name or another."""
    if word not in {"get", "put", "history", *(kind.usage.split()[0] for kind in COMMANDS)}:
        with pytest.raises(UserError, match=f"^unknown command '{word}': .*use dida {word} in a shell"):
            parse_command(f"{word} r2")


@pytest.mark.parametrize(
    "line",
    ["write note see #12", "expect-run LAST done #999", 'expect k {"a": 1} #2', "on s1 write k v ##", "status #now"],
)
def test_a_comment_after_a_command_needs_a_blank(line):
    with pytest.raises(UserError, match="neither a value nor a comment"):
        parse_command(line)


def test_an_empty_expectation_differs_from_none():
    assert parse_command('expect-run LAST done "" #').text == ""
    assert parse_command("expect-run LAST done # any").text is None
    assert parse_command("#expect-run") is None
