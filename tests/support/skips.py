"""The `--fail-on-skip` option, which keeps a missing tool from silently disabling tests in CI."""

import pytest

EXPECTED = (
    "it takes Linux 6.",
    "MariaDB has no deferred constraints",
    "certificates say who is a peer",
    "workers with TLS refuse a cluster without",
)
"""Skip reasons that CI accepts: it can install any tool, but not a newer kernel or a feature of a database.

The last two are those of the contract tests that `make secured` cannot repeat over TLS, and that CI runs without it.
"""


def pytest_addoption(parser):
    parser.addoption("--fail-on-skip", action="store_true", help="treat an unexpected skip as a failure")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _checked((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _checked((yield), collector.config)


def _checked(report, config):
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("--fail-on-skip"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(EXPECTED):
            report.outcome, report.longrepr = "failed", f"unexpected skip: {reason}"
    return report
