"""Runs Celery's own integration tests on Celery's worker and on DIDA, and compares the outcomes (`make celery`).

Each setup runs in a network namespace of its own, with its own Redis, which the tests also use for their side effects.
A test that passes on Celery's worker must pass on DIDA, or be listed in celery_exceptions.toml with its reason.
A test that is listed for a setup must not pass there.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tomllib
from collections import Counter
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from tools.harness.systems import DurableSystem

Outcomes = dict[str, bool]

EXCEPTIONS = Path(__file__).with_name("celery_exceptions.toml")
FOLDER = Path("build/celery-suite").absolute()
REFERENCE = "celery"
SETUPS = {REFERENCE: "redis://", "dida-redis": "redis://", "dida": "dida://"}
"""The result backend of each setup."""
QUICK = "test_basic_task or nested_group_chord or child_replaced_with_chain_middle or replaced_nested_chord"
LEFT_OUT = ("test_backend.py", "test_backend_leak_in_fixture_teardown.py", "test_mem_leak_in_exception_handling.py")
"""The first needs Azure. The others take minutes, and use neither the broker nor the worker of a setup."""
APPLICATION = """
import json
from celery.contrib.testing.app import TestApp
from t.integration.tasks import ClassBasedAutoRetryTask

app = TestApp(config=json.load(open("integration-tests-config.json")), enable_logging=True)
app.register_task(ClassBasedAutoRetryTask)
"""
GROUPS = 4
"""The tests mostly sleep, so each setup runs so many parts of them at once."""
ONE_GROUP = """

def pytest_collection_modifyitems(items):
    items[:] = items[{}::{}]
"""
WITHOUT_WORKER = """

@pytest.fixture(scope="session")
def celery_session_worker(celery_session_app, celery_class_tasks):
    for each in celery_class_tasks:
        celery_session_app.register_task(each)
"""


def download() -> None:
    """Unpack the source distribution of the installed Celery."""
    if not _source().exists():
        command = ["pip", "download", "-qq", "--no-deps", "--no-binary", "celery", f"celery=={version('celery')}"]
        subprocess.run([sys.executable, "-m", *command, "--dest", FOLDER], check=True)
        with tarfile.open(f"{_source()}.tar.gz") as archive:
            archive.extractall(FOLDER, [each for each in archive if each.isfile() and ".." not in each.name])


def _source() -> Path:
    return FOLDER / f"celery-{version('celery')}"


def prepare(setup: str, group: int, groups: int) -> Path:
    """Return a folder with a copy of the tests, which is adapted to a setup."""
    folder = FOLDER / setup / str(group)
    tests = shutil.copytree(_source() / "t", folder / "t", ignore=shutil.ignore_patterns(*LEFT_OUT)) / "integration"
    shutil.copy(_source() / "pyproject.toml", folder)
    for file in tests.glob("*.py"):
        text = file.read_text().replace("reruns=5", "reruns=1")  # a failure would otherwise take many minutes
        # Two chords of 1,000 tasks get a minute, which is too little while all setups share the cores.
        text = re.sub(r"timeout=TIMEOUT(\) == (1000|499500)\n)", r"timeout=4 * TIMEOUT\1", text)
        # Of 42 errbacks only the first is awaited. Await each, but keep the pause after it as short as it was.
        text = text.replace("check_max = int(timeout / ", "check_max = int((timeout or TIMEOUT) / ")
        # Celery's Redis backend ignores a member of a reapplied chord that ends before the last one is sent.
        text = re.sub(r"(add\.s\(1, 2\))(, add\.s\(3, 4\)\),\s+redis_count)", r"\1.set(countdown=3)\2", text)
        if file.name == "conftest.py":
            text += ONE_GROUP.format(group, groups)
        if setup == "dida" and file.stem in ("test_canvas", "test_group_chains"):  # they mostly need only a server
            text = re.sub(r"""(result_backend\.startswith\()["']redis["']\)""", r'\1("redis", "dida"))', text)
            text = text.replace("('redis', 'rpc')", "('redis', 'rpc', 'dida')")
        if setup != REFERENCE:
            text = text.replace("NODENAME = anon_nodename()", f'NODENAME = "w1@{socket.gethostname()}"')
        if setup != REFERENCE and file.name == "conftest.py":
            text += WITHOUT_WORKER
        file.write_text(text)
    if setup != REFERENCE:
        settings = {"broker_url": "dida://", "broker_transport": "dida.celery:Transport"}
        results = {"result_backend": SETUPS[setup], "result_extended": True}
        (folder / "integration-tests-config.json").write_text(json.dumps(settings | results))
        (folder / "suite.py").write_text(APPLICATION)
        (folder / "dida.toml").write_text('[app]\ncelery = "suite:app"\nfork = true\nreload = false\n')
    return folder


def run(setup: str, group: int, groups: int, selection: str) -> None:
    """Run the tests on one setup. This process must have a network namespace of its own."""
    folder = prepare(setup, group, groups)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    variables = {"TEST_BROKER": "redis://", "TEST_BACKEND": SETUPS[setup], "C_FORCE_ROOT": "1"}
    variables["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    with ExitStack() as stack:
        redis = subprocess.Popen(["redis-server", "--save", ""], cwd=folder, stdout=subprocess.DEVNULL)
        stack.callback(redis.terminate)
        if setup != REFERENCE:
            options = {"worker": "--processes 1", "scheduler": f"--blobs {folder / 'blobs'}"}
            system = stack.enter_context(DurableSystem(folder, "s1 w1 sc1", None, **options))
            stack.callback(lambda: (folder / "worker.log").write_text(system.nodes["w1"].output))
            variables |= {"TEST_BROKER": "dida://", "DIDA_URL": system.urls("scheduler")["sc1"]}
        command = [
            sys.executable,
            "-m",
            "pytest",
            "t/integration",
            "-v",
            "--tb=short",
            "--timeout=300",
            "-k",
            selection,
        ]
        command += ["-p", "celery.contrib.pytest", "-o", "dida_connect=real", "--junitxml=report.xml"]
        with (folder / "tests.log").open("w") as log:
            subprocess.run(command, cwd=folder, env=os.environ | variables, stdout=log, stderr=log, timeout=3600)


def outcomes(setup: str) -> Outcomes:
    """Return whether each test has passed."""
    cases = (
        case
        for group in (FOLDER / setup).iterdir()
        for case in ElementTree.parse(group / "report.xml").iter("testcase")
    )
    return {
        f"{case.get('classname', '').removeprefix('t.integration.')}.{case.get('name')}": not any(
            each.tag in ("failure", "error", "skipped") for each in case
        )
        for case in cases
    }


def judge(
    setup: str, reference: Outcomes, found: Outcomes, listing: dict[str, Any], is_whole: bool
) -> tuple[Counter[str], list[str]]:
    """Return the count of each verdict, and the problems. `is_whole` is True if no test was deselected."""
    groups = (each for each in listing["exceptions"] if setup in each["setups"])
    reasons = {name: group["reason"] for group in groups for name in group["tests"]}
    problems = [f"{name} passes: remove it from {EXCEPTIONS.name}" for name in reasons if found.get(name)]
    if is_whole:
        unknown = (name for name in (*reasons, *listing["not-counted"]) if name not in reference)
        problems += (f"{name} does not exist: remove it from {EXCEPTIONS.name}" for name in unknown)
    counts = Counter[str]()
    for name in filter(reference.get, reference):
        if found.get(name):
            counts["not counted" if name in listing["not-counted"] else "pass"] += 1
        elif name in reasons:
            counts[reasons[name]] += 1
        else:
            counts["FAIL"] += 1
            problems.append(f"{name} fails: see {FOLDER / setup}/*/tests.log")
    return counts, problems


def compare(is_whole: bool) -> bool:
    """Print the counts, and return True if the differences are exactly those that are listed."""
    listing = tomllib.loads(EXCEPTIONS.read_text())
    reference = outcomes(REFERENCE)
    sys.stdout.write(f"{REFERENCE}: {sum(reference.values())} of {len(reference)} pass\n")
    is_as_listed = any(reference.values())
    for setup in list(SETUPS)[1:]:
        counts, problems = judge(setup, reference, outcomes(setup), listing, is_whole)
        sys.stdout.write(f"{setup}: {', '.join(f'{count} {verdict}' for verdict, count in counts.most_common())}\n")
        sys.stdout.writelines(f"  {problem}\n" for problem in problems)
        is_as_listed = is_as_listed and not problems
    return is_as_listed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-k", default="", help="select tests, as for pytest")
    parser.add_argument("--quick", dest="k", action="store_const", const=QUICK, help="run a small part")
    parser.add_argument("--setups", nargs="*", choices=SETUPS, default=list(SETUPS), help="reuse the others' results")
    parser.add_argument("--inside", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    groups = 1 if options.k else GROUPS
    if options.inside:
        run(options.inside[0], int(options.inside[1]), groups, options.k)
        return
    if not shutil.which("redis-server"):
        sys.exit("there is no redis-server: install it, since Celery's tests need it")
    download()
    inside = ["unshare", "--map-root-user", "--net", sys.executable, "-m", "tools.celery_suite", "-k", options.k]
    processes = []
    for setup in options.setups:
        shutil.rmtree(FOLDER / setup, ignore_errors=True)
        processes += (subprocess.Popen([*inside, "--inside", setup, str(group)]) for group in range(groups))
    statuses = [process.wait() for process in processes]
    sys.exit(any(statuses) or not compare(is_whole=not options.k))


if __name__ == "__main__":
    main()
