"""What `make mutants` mutates, with which tests, and what it reports."""

import ast
import os
import subprocess
import sys
from types import FunctionType

import pytest

from tools import mutants
from tools.mutation.edits import PROBE, Probe, functions_in, mutants_of, probed
from tools.mutation.results import Results, Survey

ADMIT = """
def admit(queue, size, urgent):
    "A docstring."
    assert size > 0
    room = 10 - len(queue)
    if size <= room or urgent:
        queue.append(f"{size + 1}")
"""


def admit_mutants():
    (function,) = functions_in("queues.py", ADMIT)
    return {f"{ast.unparse(each.old)} -> {ast.unparse(each.new)}": each for each in mutants_of(function)}


def test_only_functions_whose_code_has_changed_are_mutated():
    old = "def same(): return 1\nclass Queue:\n    def put(self): return 1\n    def get(self): return 2\n"
    new = old.replace("return 2", "return 3").replace("same():", "same( ):") + "def added(): ...\n"
    assert [each.name for each in mutants.changed_functions("dida/base/queues.py", old, new)] == ["Queue.get", "added"]


def test_one_function_of_a_file_can_be_chosen():
    place = "dida/protocols/replication/quorums.py"
    assert [each.name for each in mutants.functions_at(place)] == ["Voters.has_quorum", "is_quorum"]
    for name in ("Voters", "has_quorum", "Voters.has_quorum"):
        assert [each.name for each in mutants.functions_at(f"{place}::{name}")] == ["Voters.has_quorum"]


def test_a_file_gets_the_tests_of_its_package():
    assert mutants.tests_of("dida/scheduler/ledger/life/jobs.py") == "tests/scheduler/ledger"
    assert mutants.tests_of("dida/scheduler/unknown/jobs.py") == "tests/scheduler"


def test_the_pure_code_is_what_the_import_contracts_say():
    assert "dida/scheduler/ledger/life/jobs.py".startswith(mutants.pure_directories())
    assert not "dida/scheduler/server/node.py".startswith(mutants.pure_directories())


def test_conditions_statements_operators_and_numbers_are_mutated():
    assert list(admit_mutants()) == [
        "10 - len(queue) -> 10 + len(queue)",
        "10 -> 11",
        "size <= room or urgent -> True",
        "size <= room -> False",
        "urgent -> False",
        "size <= room -> size < room",
        "queue.append(f'{size + 1}') -> pass",
    ]


@pytest.mark.parametrize("size", [9, 10, 11])
@pytest.mark.parametrize("urgent", [False, True])
def test_the_probes_report_every_mutant_that_changes_the_outcome(size, urgent):
    found = admit_mutants()
    function = found["10 -> 11"].function
    probe = Probe()

    def outcome(code):
        queue = []
        FunctionType(code, {PROBE: probe})(queue, size, urgent)
        return queue

    expected = outcome(probed(function, list(found.values())))
    assert expected == outcome(function.compile(function.node))
    assert {each.key for each in found.values() if outcome(each.code()) != expected} <= probe.hits
    assert (found["size <= room -> size < room"].key in probe.hits) is (size == 10)
    assert (found["urgent -> False"].key in probe.hits) is (size == 11 and urgent)


def test_a_mutant_gets_the_cheapest_tests_that_may_notice_it_and_that_it_has_not_passed():
    mutant = admit_mutants()["10 -> 11"]
    costs = {"slow": 0.5, "quick": 0.1, "too slow": 2.0, "passed": 0.1}
    surveys = {name: Survey(name, cost, cost, {mutant.key}) for name, cost in costs.items()}
    surveys["blind"] = Survey("blind", 0.1, 0.1, set())
    results = Results(surveys=surveys, passed={mutant.key: {"passed"}})
    assert results.choose(mutant, surveys, 1.0) == ["quick", "slow"]
    results.killers[admit_mutants()["urgent -> False"].key] = "slow"
    assert results.choose(mutant, surveys, 1.0) == ["slow", "quick"]


COUNTER = """
class Counter:
    @property
    def last(self):
        number = 0
        while number < 3:
            number += 1
        return number
"""
IN_ORDER = """
from counter import *
ran = []
def test_first():
    ran.append(1)
def test_second():
    assert Counter().last and ran
"""
RUN = """
from pathlib import Path
from tools import mutants
(function,) = mutants.functions_in("counter.py", Path("counter.py").read_text())
raise SystemExit(mutants.run(mutants.mutants_of(function), ["."], 1, Path("kept.json")))
"""


@pytest.mark.smoke
def test_survivors_are_listed_and_the_next_run_tries_only_them(tmp_path):
    def run():
        environment = os.environ | {"PYTHONPATH": str(mutants.ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-c", RUN]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True).stdout

    (tmp_path / "counter.py").write_text(COUNTER)
    weak = "from counter import *\ndef test_weak():\n    open('ran', 'w').close()\n    assert Counter().last\n"
    (tmp_path / "test_weak.py").write_text(weak + "def test_broken():\n    assert not Counter().last\n")
    (tmp_path / "test_order.py").write_text(IN_ORDER)
    assert "5 mutants, 1 killed, 4 survivors" in run(), "only the endless loop"
    (tmp_path / "ran").unlink()
    (tmp_path / "test_order.py").unlink()
    (tmp_path / "test_exact.py").write_text(
        "from counter import *\ndef test_exact():\n    assert Counter().last == 3\n"
    )
    survivor, totals = run().splitlines()
    assert survivor == "counter.py:5 Counter.last: 0  ->  1  [passed 2 of 2 tests]"
    assert totals.startswith("5 mutants, 4 killed, 1 survivors")
    assert not (tmp_path / "ran").exists()
