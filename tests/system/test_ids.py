"""The commands and the HTTP API take every id of a run, from memory and from the archive."""

import json
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from dida.machine.project.locate import read_state
from dida.protocols.wire.run_ids import outbox_run_id
from dida.protocols.wire.runs import OUTBOX_KEY, TASK_ID
from tests.support.apps import write
from tests.system.support.up import running

pytestmark = pytest.mark.system
TASKS = "import dida\n\n@dida.operator\ndef echo(text: str) -> str: return text\n"
CONFIG = '[app]\nmodules = ["tasks"]\n[scheduler]\nkeep-runs = 1\n'


@pytest.fixture(scope="module")
def state(tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("ids"), {"dida.toml": 'data = "data"\n' + CONFIG, "tasks.py": TASKS})
    with running(folder):
        yield read_state(folder / ".dida")


def command(state, *words):
    done = CliRunner().invoke(main, [*words, "--url", state.urls[0]])
    assert done.exit_code == 0, done.output
    return done


def test_a_number_means_the_newest_run_and_names_the_others(state):
    with dida.connect(state.urls[0]) as d:
        old, new, alone = (d.options(durable=True, delay=60).run("x", ["echo"], key).id for key in ("a77", "b77", "78"))
    for verb in ("show", "cancel"):
        done = command(state, verb, "r77", "-o", "json")
        assert (new in done.stdout, old in done.stdout) == (True, False)
        assert (new[:10] in done.stderr, old[:10] in done.stderr) == (True, True)
    assert command(state, "show", "r78").stderr == command(state, "show", old).stderr == ""
    command(state, "cancel", old, alone)


def test_every_id_of_a_run_works_in_memory_and_in_the_archive(state):
    ids = []
    with dida.connect(state.urls[0]) as d:
        for digit in "12":
            key = OUTBOX_KEY + digit * 32
            run = d.options(unique="u", delay=60, tags={TASK_ID: f"task-{digit}"}).run("x", ["echo"], key).id
            ids += [f"k-{digit * 32}", f"task-{digit}", outbox_run_id(key)]

        def check():
            for id in ids:
                assert json.loads(command(state, "show", id, "-o", "json").stdout)["run"] == run
                with urlopen(f"{state.http.rstrip('/')}/v1/runs/{id}", timeout=10) as response:
                    assert json.load(response)["run"] == run

        check()
        assert command(state, "cancel", ids[3], "-o", "value").stdout == f"{run}\n"
        for _ in range(30):
            other = d.options(durable=True, delay=60).run("x", ["echo"])
            other.cancel()
        assert d.find(run).status()["archived"]
        check()
        assert d.delete_runs("task-1") == 1
