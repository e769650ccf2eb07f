"""The nodes learn a task's options before its first run. `tests/contract/test_task_specs.py` has every option."""

import pytest

from tests.support.apps import System, write
from tools.harness.nodes import until

pytestmark = pytest.mark.system
SECRET = "hunter2"
JOBS = """
    import os, time
    import dida

    COMMON = {"queue": "serial", "sensitive": True}

    @dida.task(**COMMON)
    def alone(word: str) -> int:
        os.mkdir("busy")  # it fails beside another run
        time.sleep(0.05)
        os.rmdir("busy")
        return len(word)
"""
QUEUES = "[queues.serial]\nconcurrency = 1\n"


def test_a_module_that_was_deployed_while_its_worker_was_away_keeps_its_options(tmp_path):
    config = '[app]\nmodules = ["gpu"]\nlabels = {gpu = ["gpu"]}\n'
    (empty := tmp_path / "worker" / "operators").mkdir(parents=True)
    project = write(tmp_path / "project", {"dida.toml": config + QUEUES, "gpu.py": JOBS})
    with System(empty.parent) as system, system.connect() as d:
        system.worker()
        assert system.cli("deploy", folder=project).returncode == 0
        runs = [d.options(durable=True).submit("alone", SECRET) for _ in range(6)]
        assert runs[0].status()["waiting_for"] == "a worker with the label gpu"
        assert SECRET not in str(d.runs())

        system.worker("--label", "gpu")
        assert [run.result(timeout=30).output for run in runs] == ["7"] * 6
        assert {run.status()["queue"] for run in runs} == {"serial"}
        assert SECRET not in str(d.runs())


def test_a_directory_brings_its_options_and_its_limits_and_runs_wait_for_a_repair(tmp_path):
    invalid = JOBS.replace("**COMMON)\n    def", '**COMMON, isolation="process")\n    async def')
    write(tmp_path, {"dida.toml": QUEUES, "operators/jobs.py": invalid})
    with System(tmp_path) as system, system.connect() as d:
        system.worker(more={"DIDA_PROJECT_CONFIG": str(tmp_path / "dida.toml")})
        runs = [d.options(durable=True).submit("alone", SECRET) for _ in range(6)]
        until("it says why", lambda: "isolation" in runs[0].status().get("waiting_for", ""))
        assert SECRET not in str(d.runs())

        write(tmp_path, {"operators/jobs.py": JOBS})
        assert [run.result(timeout=30).output for run in runs] == ["7"] * 6
        assert SECRET not in str(d.runs())


def test_a_broken_file_of_a_label_holds_up_only_its_own_tasks(tmp_path):
    task = "import dida\n{}\n@dida.task(on='gpu', priority=1)\ndef {}(): return 1"
    (empty := tmp_path / "worker" / "operators").mkdir(parents=True)
    files = {"embed.py": task.format("", "embed"), "train.py": task.format("import missing", "train")}
    with System(empty.parent) as system, system.connect() as d:
        system.worker()
        d.deploy(write(tmp_path / "operators", files))
        train, embed = (d.options(durable=True).submit(name) for name in ("train", "embed"))
        system.worker("--label", "gpu")
        assert embed.result(timeout=30).output == "1"
        until("it says why", lambda: "No module named 'missing'" in train.status().get("waiting_for", ""))
