"""The edits by which `make bugs` takes rules out still fit the source, and their tests still exist."""

import ast

from tools.bugs.removals import ROOT, read_all
from tools.bugs.simulated import BUGS, is_affected


def test_every_removal_fits_its_file_and_names_a_test():
    stale = []
    for removal in read_all():
        path, _, name = removal.test.partition("[")[0].partition("::")
        if (ROOT / removal.file).read_text().count(removal.old) != 1:
            stale.append(f"{removal.name}: update its old text")
        if f"def {name}(" not in (ROOT / path).read_text():
            stale.append(f"{removal.name}: its test is gone")
    assert not stale


def test_a_removal_that_adds_lines_has_the_indentation_of_its_file():
    for removal in read_all():
        if "\n" in removal.new and "\n" not in removal.old:
            ast.parse(removal.source(), removal.name)


def test_a_change_selects_the_simulators_bugs_that_it_could_hide():
    (bug,) = [each for each in BUGS if each.name == "ledger: a postponed step takes a new journal"]
    changes = ["dida/scheduler/ledger/life/setbacks.py", "tools/sweeps/simulator/verdict.py", "dida/cli/main.py"]
    assert [is_affected(bug, [name]) for name in changes] == [True, True, False]


def test_every_bug_of_the_simulator_patches_something_that_exists():
    assert [bug.name for bug in BUGS for owner, name, _ in bug.patches if not hasattr(owner, name)] == []
