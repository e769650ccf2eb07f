"""`monitor`, `crash ID at` and `--diagram` in the console, on real nodes."""

# ruff: noqa: F811 - a fixture of another file is an argument

import re

from tests.support.monitored import TIME
from tests.system.support.monitor import labels
from tests.system.support.scripts import ONE_OF_EACH, SCRIPTS, STORAGE, console  # noqa: F401 - a fixture


def messages(lines):
    return [TIME.sub("", line) for line in lines if TIME.match(line)]


def test_the_survivors_of_commit_crash_apply_its_update_once(console):
    status, lines = console.play((SCRIPTS / "commit_crash").read_text(), "--diagram", "crash.svg")
    assert status == 0, lines
    table = "\n".join(lines[next(n for n, line in enumerate(lines) if line.startswith("records on")) :])
    versions = re.findall(r"(\d\.\d)[ *]+all +(\S+)", table.partition("\n  13 ")[2].partition("\n  14 ")[0])
    assert [version for version, value in versions if value == "success"] == ["3.4"], table

    shown = messages(lines)
    crash = shown.index("s4  crashes at prepare.answered")
    assert [line for line in shown[:crash] if "prepare #" in line] == [
        f"s4 -> {id}  prepare #1: 13 = success, version 3.4" for id in ("s1", "s2", "s3")
    ]
    assert not [line for line in shown[crash:] if line.startswith("s4 ->")]
    assert any("and commit s4's #1: 13 = success, version 3.4" in line for line in shown[crash:])
    assert any("crashes at prepare.answered" in label for label in labels(console.folder / "crash.svg"))


def test_each_message_appears_once_also_of_nodes_that_start_later(console):
    script = f"""monitor\n{ONE_OF_EACH}write 13 1
storage s2 localhost:5002 0
run 13 IncrementOperator
expect-run LAST done 2
unmonitor
write quiet 1
"""
    status, lines = console.play(script)
    assert status == 0, lines
    shown = messages(lines)
    assert shown.count("client -> sc  run IncrementOperator") == 1
    assert sum(bool(re.fullmatch(r"sc -> w1  execute \S+ position 0: IncrementOperator", line)) for line in shown) == 1
    assert sum(bool(re.match(r"w1 -> s\d  write 13 2", line)) for line in shown) == 1
    assert "s2  is ready" in shown
    assert not [line for line in shown if "quiet" in line]


def test_a_crash_that_never_happens_fails_the_script_which_is_still_drawn(console):
    status, lines = console.play(f"{STORAGE}crash s1 at prepare.send@2\nwrite a 1\n", "--diagram", "failed.svg")
    assert status == 1
    assert any("the crash did not happen: s1 has not reached prepare.send 2 times" in line for line in lines), lines
    assert "write a 1" in labels(console.folder / "failed.svg")
