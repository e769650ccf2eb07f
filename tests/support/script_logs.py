"""Fails a test that has played a script if one of its nodes has logged a bug in a request."""

import pytest

BUG = "a request ended in a bug"


def check_logs(folder):
    """Check all logs below a folder, if a puppetmaster has run there."""
    logs = [path for path in folder.rglob("*.log") if path.is_file()]
    if not any(path.name == "puppetmaster.log" for path in logs):
        return
    for path in logs:
        _, bug, details = path.read_text(errors="replace").partition(BUG)
        assert not bug, f"{path}: {bug}{details[:2000]}"


@pytest.fixture(autouse=True)
def _no_bug_in_logs(request):
    """This ends after the test's own fixtures, so it also sees what the nodes log when they stop."""
    if "tmp_path" not in request.fixturenames or not request.node.get_closest_marker("system"):
        yield
        return
    folder = request.getfixturevalue("tmp_path")
    yield
    check_logs(folder)
