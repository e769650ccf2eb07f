"""Former import paths lead to the very objects, and what earlier releases must read keeps its names."""

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from zipfile import ZipFile

import pytest

import dida
from dida.compat import moved
from dida.scheduler.runs.causes import cause_of

ROOT = Path(__file__).parents[2]


def test_every_former_module_has_the_objects_of_its_successor():
    for name, words in moved().items():
        if name.endswith((".dask", ".ray")) or not words.split():  # their libraries are optional
            continue
        old, new = import_module(name), import_module(f"dida.{words.split()[0]}")
        public = (each for each, value in vars(new).items() if each[0] != "_" and callable(value))
        assert all(getattr(old, each) is getattr(new, each) for each in public), name


def test_a_former_package_has_its_modules_and_no_others():
    from dida.scheduler.ledger.life import jobs
    from dida.worker.hosts.engine import EngineSteps

    assert dida.ledger.jobs is jobs and import_module("dida.worker.engines").EngineSteps is EngineSteps
    with pytest.raises(ImportError):
        import_module("dida.ledger.nothing")


def test_our_own_code_imports_no_former_path():
    files = (path for folder in ("dida", "tools", "benchmarks", "examples") for path in (ROOT / folder).rglob("*.py"))
    used = {name for path in files for name in re.findall(r"(?m)^ *(?:from|import) (dida[\w.]+)", path.read_text())}
    assert not used & moved().keys()


def test_classes_in_pickles_and_stored_errors_keep_their_modules():
    classes = dida.StepFailed, dida.Cancelled, dida.RunFailed, dida.DidaError, dida.Record, dida.Version
    modules = "flows.errors flows.errors client.outcomes errors records versions"
    assert [each.__module__ for each in classes] == [f"dida.{name}" for name in modules.split()]


@pytest.mark.parametrize("path", ["project_system.NotRunning", "membership.Removed", "operations.NoOther"])
def test_errors_that_a_client_raises_keep_their_stored_names(path):
    module, _, name = f"dida.client.{path}".rpartition(".")
    kind = getattr(import_module(module), name)
    assert kind.__module__ == module


@pytest.mark.parametrize("name", ["dida.client.storage_client", "dida.client.worker_certificate"])
def test_a_moved_module_logs_under_its_former_name(name):
    assert import_module(name)._log.namespace == name


@pytest.mark.parametrize("own", ["flows/api.py", "runner/attempt.py", "functions/flows/api.py", "base/records.py"])
def test_a_cause_leaves_out_didas_frames_under_either_name(own):
    trace = f'  File "/app/shop.py", line 1, in pay\n  File "/src/dida/{own}", line 2, in call\nKeyError: 1'
    assert cause_of("pay", "pay raised KeyError: 1", trace).function == "shop.py:pay"


@pytest.mark.system
def test_a_former_module_runs_as_a_program():
    done = subprocess.run([sys.executable, "-m", "dida.simulate", "--help"], capture_output=True, text=True)
    assert (done.returncode, "--seeds" in done.stdout) == (0, True), done.stderr


def test_dida_is_imported_from_an_archive_that_has_only_its_modules(tmp_path):
    """PyInstaller and its like collect no data files."""
    with ZipFile(tmp_path / "program.zip", "w") as archive:
        for path in (ROOT / "dida").rglob("*.py"):
            archive.write(path, path.relative_to(ROOT))
    program = (
        "import sys; sys.path.insert(0, 'program.zip'); import dida; from dida.records import Record;"
        "assert 'program.zip' in dida.__file__ and Record is dida.Record and dida.connect and dida.operator"
    )
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
