"""Operators that ask for a label run only on the workers that have it."""

import subprocess
import sys

import pytest

import dida
from tests.support.apps import System, write
from tools.harness.nodes import environment, until

pytestmark = pytest.mark.system
TASKS = """
    import os
    import dida

    @dida.operator
    def anywhere() -> str:
        return "done"

    @dida.operator(on="gpu")
    def special() -> str:
        return os.environ.get("CARD", "none")

    @dida.flow
    async def index(flow: dida.Flow, name: str) -> str:
        return await flow.call(name)
"""
GPU = """
    import os
    import dida

    CARD = os.environ["CARD"]

    @dida.operator
    def embed() -> str:
        return CARD
"""
CONFIG = '[app]\nmodules = ["shop"]\n[app.labels]\ngpu = ["shop.gpu"]\n'
APP = {"dida.toml": CONFIG, "shop/__init__.py": "", "shop/tasks.py": TASKS, "shop/gpu/models.py": GPU}


def start_gpu(system):
    return system.worker("--label", "big", "--label", "gpu", "--threads", "2", more={"CARD": "A100"})


@pytest.mark.parametrize("deployed", [False, True])
@pytest.mark.parametrize("name", ["special", "embed", "in a folder"])
def test_a_step_waits_for_its_label_and_runs_nowhere_else(tmp_path, deployed, name):
    folder = write(tmp_path, APP if name != "in a folder" else {"operators/tasks.py": TASKS})
    code, name = (folder, name) if name != "in a folder" else (folder / "operators", "special")
    with System(folder) as system, system.connect() as d:
        system.worker("--threads", "2")
        if deployed:
            d.deploy(code)
        assert d.call("anywhere") == "done"
        with pytest.raises(dida.DidaError, match="start one with --label gpu"):
            d.call(name)
        durable = d.options(durable=True)
        runs = [*(durable.submit(name) for _ in range(6)), d.submit("index", name)]
        assert durable.call("anywhere") == "done"
        for run in runs[-2:]:
            until("it says why", lambda run=run: "a worker with the label gpu" in run.status().get("waiting_for", ""))
        gpu = start_gpu(system)
        assert [run.result(timeout=30).output for run in runs] == ["A100"] * 7
        assert {d.call(name) for _ in range(10)} == {"A100"}
        assert "big gpu" in system.cli("workers").stdout
        gpu.kill()
        assert durable.call("anywhere") == "done"


@pytest.mark.release
def test_a_step_outlasts_the_loss_of_its_only_worker(tmp_path):
    slow = TASKS.replace('return os.environ.get("CARD"', 'import time; time.sleep(2); return os.environ.get("CARD"')
    with System(write(tmp_path, APP | {"shop/tasks.py": slow})) as system, system.connect() as d:
        system.worker("--threads", "1")
        gpu = start_gpu(system)
        runs = [d.options(durable=True).submit("special") for _ in range(3)]
        until("two are running", lambda: gpu.status()["active"] == 2)
        gpu.kill()
        assert d.options(durable=True).call("anywhere") == "done"
        start_gpu(system)
        assert [run.result(timeout=30).output for run in runs] == ["A100"] * 3


@pytest.mark.parametrize(
    ("files", "said"),
    [
        (
            {"dida.toml": CONFIG.replace("shop.gpu", "shop.gpus").replace('"shop"', '"shop.tasks"')},
            "no module shop.gpus",
        ),
        ({"dida.toml": CONFIG.replace("gpu =", '"a b" =')}, "invalid label 'a b'"),
        ({"shop/gpu/models.py": "def f(:\n"}, "shop/gpu/models.py line 1"),
        ({"shop/gpu/models.py": GPU.replace("embed", "anywhere")}, "anywhere is defined in shop/tasks.py and in"),
        ({"shop/tasks.py": TASKS.replace('"gpu"', '["gpu"]')}, "special has an invalid label"),
    ],
)
def test_check_names_a_mistake(tmp_path, files, said):
    command = [sys.executable, "-m", "dida.cli.main", "check", "dida.toml"]
    done = subprocess.run(command, cwd=write(tmp_path, APP | files), env=environment(), capture_output=True, text=True)
    assert done.returncode == 2 and said in done.stderr and done.stderr.count("\n") == 1, done.stderr


def test_tests_import_a_labelled_module_only_when_they_need_it(tmp_path):
    tests = """
        import sys

        def test_labels(dida_client, monkeypatch):
            assert dida_client.call("special") == "none" and "shop.gpu.models" not in sys.modules
            monkeypatch.setenv("CARD", "fake")
            assert dida_client.call("index", "embed") == "fake"
    """
    env = {name: value for name, value in environment().items() if not name.startswith("PYTEST")}
    folder = write(tmp_path, APP | {"test_shop.py": tests})
    done = subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=folder, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
