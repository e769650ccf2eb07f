"""The scripts of docs/daemons/experiments.md, and cuts between real processes."""

# ruff: noqa: F811 - a fixture of another file is an argument

import json
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from tests.system.support.monitor import labels
from tests.system.support.scripts import SCRIPTS, console  # noqa: F401 - a fixture
from tools.harness.netcat import ask
from tools.harness.nodes import NodeProcess, free_port, until
from tools.harness.secured import SECURED
from tools.manual.tables import DOCS


def play(console, name, *options):
    """Return the text of the script's diagram."""
    status, lines = console.play((SCRIPTS / name).read_text(), "--diagram", "out.svg", *options)
    assert status == 0, lines
    return "\n".join(labels(console.folder / "out.svg"))


def storage(cleanup, folder, number, port, *options):
    words = [f"--id=s{number}", f"--replica={number}", f"--url=localhost:{port}", *options]
    node = NodeProcess("dida-storage", *words, folder=folder, port=port)
    cleanup.callback(node.kill)
    return node


@pytest.mark.parametrize("name", ["concurrent_writes", "causal_order", "split_brain", "broken_link"])
def test_the_page_shows_the_script(name):
    commands = [line for line in (SCRIPTS / name).read_text().splitlines() if not line.startswith("#")]
    assert "\n".join(commands) in (DOCS / "daemons/experiments.md").read_text()


@pytest.mark.parametrize(
    ("name", "drawn"),
    [
        ("concurrent_writes", ["ok blue 1.2", "ok red 1.1"]),
        ("causal_order", ["after s3:1", "holds answer", "applies answer"]),
        ("broken_link", ["the network is cut between s2 and s3", "s3 must leave", "the network is healed"]),
        ("coordinator_crash", ["s3 crashes at prepare.answered", "ok 2.3"]),
    ],
)
def test_a_script_has_its_outcome_and_draws_it(console, name, drawn):
    text = play(console, name)
    assert [each for each in drawn if each not in text] == [], text
    assert not list(console.folder.rglob("*.discarded"))


def test_the_loser_of_a_split_brain_is_saved(console):
    play(console, "split_brain")
    [saved] = console.folder.rglob("*.discarded")
    assert saved.name in "\n".join(console.output)
    folder, port = console.folder / "saved", free_port()
    assert CliRunner().invoke(main, ["restore", str(saved), str(folder)]).exit_code == 0
    with ExitStack() as cleanup:
        storage(cleanup, console.folder, 1, port, f"--data={folder}").wait_ready()
        assert ask(port, "read lock").startswith("ok left ")


def test_a_script_that_ends_during_a_cut_saves_and_names_the_loser(console):
    script = (SCRIPTS / "split_brain").read_text().partition("\nheal\n")[0]
    status, lines = console.play(script, "--data", "data")
    [saved] = console.folder.rglob("*.discarded")
    assert status == 0, lines
    assert saved.name in "\n".join(lines)


def test_a_majority_grants_the_lock_once(console):
    play(console, "split_brain_majority", "--node-option", "storage.membership=majority")
    assert not list(console.folder.rglob("*.discarded"))


@pytest.mark.skipif(SECURED, reason="the daemons have no certificates")
def test_a_running_system_is_cut_only_on_request_and_heals_when_the_console_is_killed(console):
    ports = {1: free_port(), 2: free_port()}
    members = [f"--storage={number}=s{number}@localhost:{port}" for number, port in ports.items()]
    attach = "--attach", f"localhost:{ports[1]}"

    def members_of_s1():
        return json.loads(ask(ports[1], "status").removeprefix("ok "))["alive"]

    with ExitStack() as cleanup:
        for node in [storage(cleanup, console.folder, *each, *members) for each in ports.items()]:
            node.wait_ready()
        status, lines = console.play("cut s1 from s2\n", *attach)
        assert status == 1
        assert "add --allow-cuts" in "\n".join(lines)

        process = console.start("cut s1 from s2\nwait 100000\n", *attach, "--allow-cuts")
        until("s1 is alone", lambda: members_of_s1() == ["s1"])
        process.kill()
        process.wait()
        assert "a console has cut" not in ask(ports[1], "status")
        until("both serve together", lambda: members_of_s1() == ["s1", "s2"])


def test_a_script_that_plays_nothing_overwrites_no_diagram(console):
    (console.folder / "out.svg").write_text("earlier")
    console.play("clinet 13\n", "--diagram", "out.svg")
    assert (console.folder / "out.svg").read_text() == "earlier"
