"""The release check runs every stage, and repeats only those whose files have changed or that have failed."""

import os
import re
import signal
import subprocess

import pytest
from attrs import evolve

from tools.release import check, ci_result
from tools.release.check import ReleaseCheck
from tools.release.stages import Part, Stage, part_of, seeds_of, stages_of

pytestmark = [pytest.mark.system]


def stage(name, then="true", reads=(Part.CODE, Part.TESTS)):
    return Stage(name, f"echo {name} >> build/ran; {then}", reads)


class Project:
    def __init__(self, root):
        self.root = root
        for name in ("dida/a.py", "tests/test_a.py", "docs/a.md"):
            self.write(name, "")
        self.write(".gitignore", "build/\n")
        self.git("init")
        self.commit()

    def write(self, name, text):
        (self.root / name).parent.mkdir(exist_ok=True)
        (self.root / name).write_text(text)

    def git(self, *arguments):
        identity = ["-c", "user.name=A", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *identity, *arguments], cwd=self.root, check=True, capture_output=True)

    def commit(self):
        self.git("add", "-A")
        self.git("commit", "--allow-empty", "-m", "a")

    def check(self, stages, names=(), *, signals=False):
        """Return whether the check passed, and the stages that it ran."""
        self.write("build/ran", "")
        release_check = ReleaseCheck(self.root, stages)
        if signals:
            check.stop_on_signals(release_check)
        passed = release_check.run(names)
        return passed, (self.root / "build/ran").read_text().split()


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_a_failure_stops_no_stage_and_only_it_is_repeated(project, capsys):
    stages = [stage("a"), stage("b", "echo the reason; test -e build/fixed"), stage("c")]
    assert project.check(stages) == (False, ["a", "b", "c"])
    output = capsys.readouterr().out
    assert "    the reason\n" in output
    assert re.findall(r"(?m)^(\w) +(\w+) +\d+ +(\d)", output) == [
        ("a", "passed", "1"),
        ("b", "FAILED", "1"),
        ("c", "passed", "1"),
    ]
    project.write("build/fixed", "")
    assert project.check(stages) == (True, ["b"])
    assert re.search(r"(?m)^b +passed +\d+ +2 ", capsys.readouterr().out)
    project.commit()
    assert project.check(stages) == (True, [])
    assert "Every stage has passed" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "repeated"),
    [
        ("docs/a.md", ["manual"]),
        ("tests/test_a.py", ["tests", "manual"]),
        ("dida/a.py", ["seeds", "tests", "manual"]),
        ("dida/untracked.py", ["seeds", "tests", "manual"]),
    ],
)
def test_a_change_repeats_the_stages_that_read_it(project, name, repeated):
    stages = [stage("seeds", reads=(Part.CODE,)), stage("tests"), stage("manual", reads=tuple(Part))]
    project.check(stages)
    project.write(name, "changed")
    assert project.check(stages) == (True, repeated)
    project.commit()
    assert project.check(stages) == (True, [])


def test_a_renamed_or_deleted_file_is_a_change(project):
    project.check([stage("a")])
    (project.root / "dida/a.py").rename(project.root / "dida/b.py")
    assert project.check([stage("a")]) == (True, ["a"])
    (project.root / "dida/b.py").unlink()
    assert project.check([stage("a")]) == (True, ["a"])


def test_no_result_is_kept_for_files_that_changed_meanwhile(project):
    editing = [stage("a", 'test ! -e "$PROGRESS" && touch "$PROGRESS" && echo changed > dida/a.py')]
    assert project.check(editing) == (False, ["a"])
    project.write("dida/a.py", "")
    assert project.check([stage("a", 'test ! -e "$PROGRESS"')]) == (True, ["a"])


def test_a_stage_keeps_its_progress_until_its_files_change(project):
    second_time = [stage("a", 'test -e "$PROGRESS" || { touch "$PROGRESS"; false; }')]
    assert project.check(second_time) == (False, ["a"])
    assert project.check(second_time) == (True, ["a"])
    project.write("dida/a.py", "changed")
    assert project.check(second_time) == (False, ["a"])


def test_chosen_stages_do_not_pass_for_the_whole(project, capsys):
    assert project.check([stage("a"), stage("b")], ["b"]) == (True, ["b"])
    output = capsys.readouterr().out
    assert re.search(r"(?m)^a +not run$", output)
    assert "Every stage" not in output


@pytest.mark.parametrize("name", ["TESTS", "MAKEFLAGS", "TESTS_DATABASES", "TESTS_INSTALLATION", "DIDA_TEST_ARCHIVED"])
def test_a_stage_is_not_narrowed_by_the_callers_variables(project, monkeypatch, name):
    monkeypatch.setenv(name, "one")
    monkeypatch.setenv("PIP_INDEX_URL", "kept")
    assert project.check([stage("a", f'test "${name}$PIP_INDEX_URL" = kept')]) == (True, ["a"])


@pytest.mark.parametrize("text", ["", '[{"stage": "a"}]'])
def test_damaged_results_are_refused_in_one_line(project, text):
    project.check([stage("a")])
    project.write("build/release-check/results.json", text)
    with pytest.raises(SystemExit, match=r"results\.json is damaged: delete it"):
        project.check([stage("a")])


def test_the_sweeps_come_first_and_no_other_stage_repeats_the_enumerations():
    commands = {each.name: each.command for each in stages_of("0.7.0")}
    assert list(commands)[:4] == ["seeds", "whole-system", "workflows", "enumerations"]
    assert commands["test-release"] == commands["enumerations"].replace("TESTS=", "TESTS=--ignore=")


@pytest.mark.parametrize("change", ["none", "during", "page during", "afterwards", "narrowed"])
def test_a_pass_of_ci_counts_only_for_all_tests_on_the_same_files(project, monkeypatch, change):
    monkeypatch.setattr(os, "environ", {"PATH": os.environ["PATH"]} | ({"TESTS": "a"} if change == "narrowed" else {}))
    digest = ci_result.begin(project.root)
    project.write("dida/a.py", "changed" if change == "during" else "")
    project.write("docs/a.md", "changed" if change == "page during" else "")
    ci_result.record_pass(project.root, digest, 7)
    project.write("dida/a.py", "changed" if change == "afterwards" else "")
    assert project.check([stage("ci", reads=ci_result.STAGE.reads)]) == (True, [] if change == "none" else ["ci"])


@pytest.mark.parametrize("change", ["none", "committed", "uncommitted", "failed"])
def test_a_stage_is_left_out_if_others_have_run_its_tests_on_the_same_commit(project, change):
    pages = evolve(stage("pages", reads=tuple(Part)), included_in=("a", "b"))
    stages = [stage("a"), stage("b", "false" if change == "failed" else "true"), pages]
    if change == "uncommitted":
        project.write("docs/a.md", "first draft")
    project.check(stages, ["a", "b"])
    if change in ("committed", "uncommitted"):
        project.write("docs/a.md", "second draft")
    if change == "committed":
        project.commit()
    assert project.check(stages, ["pages"]) == (True, [] if change == "none" else ["pages"])


def test_a_stuck_stage_fails(project, monkeypatch):
    monkeypatch.setattr(check, "STAGE_TIMEOUT", 0.0)
    monkeypatch.setattr(check, "EXIT_TIMEOUT", 0.1)
    assert not project.check([stage("a", "trap 'exit 0' INT; sleep 9999")])[0]


@pytest.fixture
def signals():
    """Make the signals do nothing, and restore their handlers afterwards."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    handlers = {number: signal.signal(number, lambda *_: None) for number in numbers}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_a_stage_that_is_interrupted_as_it_starts_is_ended_and_has_no_result(project, signals, monkeypatch, capsys):
    started = []

    def start(command, popen=subprocess.Popen, **options):
        process = popen(command, **options)
        if "sleep 9999" in command[-1]:
            started.append(process)
            signal.raise_signal(signal.SIGINT)
        return process

    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setattr(check, "EXIT_TIMEOUT", 0.1)
    passed, _ = project.check([stage("a"), stage("b", "exec sleep 9999"), stage("c")], signals=True)
    assert not passed
    assert re.findall(r"(?m)^(\w) +not run$", capsys.readouterr().out) == ["b", "c"]
    assert [process.returncode is not None for process in started] == [True]
    assert project.check([stage("a"), stage("b"), stage("c")]) == (True, ["b", "c"])


@pytest.mark.parametrize("name", ["INT", "TERM", "HUP"])
def test_a_stage_cleans_up_although_the_signal_is_repeated(project, signals, name):
    send = f"kill -{name} {os.getpid()}"
    wait = "for _ in $(seq 1200); do sleep 0.05; done"
    first = f"trap '{send}; sleep 0.1; echo a-ended >> build/ran; exit' INT; {send}; {wait}"
    assert project.check([stage("a", first), stage("b")], signals=True) == (False, ["a", "a-ended"])


def test_a_check_under_nohup_outlives_its_terminal(project, signals):
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    project.check([], signals=True)
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


@pytest.mark.parametrize(
    ("part", "names"),
    [
        (
            Part.DOCUMENTATION,
            "README.md docs/guide/sql.md docs/images/run.jpg examples/pi/README.md newsfragments/+a.md",
        ),
        (Part.TESTS, "tests/cli/test_check.py tests/compat/format7/README.md"),
        (Part.SYSTEM_TESTS, "tests/conftest.py tests/support/whole.py tests/system/test_aged.py"),
        (Part.CODE, "tools/sweeps/simulator/plan.py tools/scenarios/scenarios.mk"),
        (Part.CODE, "Makefile docs/conf.py dida/stock/README.md examples/pi/pi.py requirements/dev.lock .ci/run"),
    ],
)
def test_each_file_belongs_to_one_part(part, names):
    assert {part_of(name) for name in names.split()} == {part}


def test_the_seeds_follow_from_the_version():
    assert len(seeds_of("0.7.0")) == 2000
    assert not set(seeds_of("0.7.0")) & set(seeds_of("0.7.1"))
    (command,) = [each.command for each in stages_of("0.7.0") if each.name == "seeds"]
    assert f"SEEDS={seeds_of('0.7.0')[0]}-{seeds_of('0.7.0')[-1]} " in command


def test_a_change_to_the_documentation_repeats_the_format_check_of_its_code_blocks():
    (command,) = [each.command for each in stages_of("0.7.0") if each.name == "documentation"]
    dry_run = subprocess.run([*command.split(), "-n"], cwd=check.ROOT, capture_output=True, text=True, check=True)
    assert re.search(r"ruff format .*--diff .*\bdocs\b", dry_run.stdout)


def test_only_a_failed_stage_keeps_the_logs_of_its_nodes(project):
    write_log = 'cd "$PYTEST_DEBUG_TEMPROOT"; mkdir test; echo why > test/s1.log; touch test/data'
    project.check([stage("good", write_log), stage("bad", f"{write_log}; false")])
    (kept,) = project.root.glob("build/release-check/*.nodes/test/*")
    assert kept.read_text() == "why\n" and kept.parents[1].name.startswith("bad-")


@pytest.mark.parametrize(
    ("file", "also"),
    [("tools/release/check.py", ""), ("tools/celery_suite.py", "celery"), ("tools/bugs/ledger.py", "bugs tie-break")],
)
def test_a_tool_repeats_only_the_stages_that_use_or_test_it(file, also):
    repeated = {each.name for each in stages_of("0.7.0") if part_of(file) in each.reads}
    assert repeated == {"newest-python", "test-release", "ci", "documentation", *also.split()}


def test_a_quick_test_repeats_no_fault_scenario():
    repeated = {each.name for each in stages_of("0.7.0") if part_of("tests/cli/test_check.py") in each.reads}
    assert "ci" in repeated
    assert not repeated & {"aged", "upgrade", "starved", "senders", "seeds"}
