"""`make test` and `make test-rest` together run every test of CI, and each of them once."""

import os
import subprocess
import sys

import pytest

from tests.support.tiers import covers, listed, tier_of
from tools.harness.nodes import ROOT


@pytest.mark.parametrize(
    ("test", "marks", "tier"),
    [
        ("tests/a/test_x.py::test_any", "", "quick"),
        ("tests/a_b/test_x.py::test_any", "", "rest"),
        ("tests/test_y.py::test_any", "system", "quick"),
        ("tests/test_z.py::test_one", "", "quick"),
        ("tests/test_z.py::test_one[case]", "", "quick"),
        ("tests/test_z.py::test_one_more", "", "rest"),
        ("tests/a/test_x.py::test_any", "slow", "rest"),
        ("tests/a/test_x.py::test_any", "smoke long", "rest"),
        ("tests/a/test_x.py::test_any", "long", None),
        ("tests/a/test_x.py::test_any", "smoke long release", None),
    ],
)
def test_only_a_listed_test_is_quick(test, marks, tier):
    assert tier_of(test, set(marks.split()), ["tests/a", "tests/test_y.py", "tests/test_z.py::test_one"]) == tier


def collected(*command):
    """Return the ids of the tests that a command would run."""
    variables = {"PYTEST_ADDOPTS": "--collect-only -o verbosity_test_cases=-1", "HYPOTHESIS_PROFILE": "ci"}
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTEST_"))}
    done = subprocess.run(command, cwd=ROOT, env=inherited | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr
    return {line for line in done.stdout.splitlines() if line.startswith("tests/") and "::" in line}


@pytest.mark.release
@pytest.mark.system
@pytest.mark.timeout(600)
def test_no_test_falls_between_the_two_targets():
    tools = os.path.dirname(sys.executable)
    make = ["make", "JOBS=0", f"BIN={tools}", "READY=", "MAKE=true"]  # sets nothing up, and leaves out ruff
    make.append("TESTS=")  # the make that runs this test exports its own selection
    quick, rest = collected(*make, "test"), collected(*make, "test-rest")
    of_ci = collected(f"{tools}/pytest", "-m", "(smoke or not long) and not release")

    assert quick & rest == set()
    assert quick | rest == of_ci
    assert [entry for entry in listed() if not any(covers(entry, test) for test in quick)] == []
