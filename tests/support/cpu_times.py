"""The `--slowest-files` option, which lists the test files that took the most CPU time.

A test's time includes that of the processes that it has started and waited for.
"""

import os
from collections import Counter

import pytest

_counted = [0.0]
"""The CPU seconds of this process and its children at the previous report."""


def _seconds_since_last_report() -> float:
    times = os.times()
    before, _counted[0] = _counted[0], times.user + times.system + times.children_user + times.children_system
    return _counted[0] - before


def pytest_addoption(parser):
    parser.addoption("--slowest-files", type=int, default=0, metavar="N", help="list the N files with most CPU time")


def pytest_collection_finish():
    _seconds_since_last_report()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    report.cpu_seconds = _seconds_since_last_report()
    return report


def pytest_terminal_summary(terminalreporter, config):
    by_file = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if hasattr(report, "cpu_seconds"):
                by_file[report.nodeid.partition("::")[0]] += report.cpu_seconds

    if slowest := by_file.most_common(config.getoption("--slowest-files")):
        terminalreporter.section(f"slowest files, of {by_file.total():,.0f} CPU seconds")
        for file, seconds in slowest:
            terminalreporter.write_line(f"{seconds:5.0f} s  {file}")
