"""What the manual says about containers, played on an engine. Where it prints commands, they come from its pages."""

from __future__ import annotations

import json
import re
import shlex
import time
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from dida.protocols.wire.live import LEDGER_FORMAT
from tools.containers.engine import Engine, Failed
from tools.containers.projects import SETTINGS_FILE, Project, Release, wait_until
from tools.harness.nodes import ROOT

SERVERS = ("host1", "host2", "host3")
UP = "up --detach --wait"
SLOW_TASK_SECONDS = 25
"""Longer than the 10 s after which an engine kills a container by default."""
MAX_STOP_SECONDS = 30


class Stage(NamedTuple):
    """What the chapters are played with."""

    engine: Engine
    folder: Path
    current: Release
    previous: Release


def expect(holds: object, claim: str, evidence: object = "") -> None:
    """Raise Failed unless a claim holds."""
    if not holds:
        raise Failed(f"it is not true that {claim}\n{evidence}")


def _blocks(page: str, heading: str, language: str) -> list[str]:
    section = re.split(r"\n#+ ", (ROOT / "docs" / page).read_text().partition(f"{heading}\n")[2])[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


def _python(project: Project, code: str) -> str:
    return project.output_of("worker", f"python -c {shlex.quote(f'from shop.tasks import *; {code}')}")


def _check_work(project: Project, server: str) -> None:
    """Check that an order is executed, and that the record `witness` is still there."""
    paid = _python(project, 'print(place_order(["tea", "cup"]).get(timeout=120))')
    expect(paid == "paid 13", "an order is paid", paid)
    expect(project.output_of(server, "dida get witness") == "kept", "a record is kept")


def _nodes(project: Project) -> list[dict[str, Any]]:
    nodes: list[dict[str, Any]] = json.loads(project.output_of("host1", "dida status -o json"))["nodes"]
    return nodes


def _formats_in_use(project: Project) -> set[int | None]:
    return {node.get("format_in_use") for node in _nodes(project)}


def first_contact(stage: Stage) -> None:
    """The image's default command and a foreign volume each give advice."""
    done = stage.engine("run", "--rm", stage.current.server, check=False)
    expect(done.returncode and "DIDA_SERVERS" in done.stderr, "the default command says what it needs", done)
    with Project(stage.engine, stage.current, "compose.single.yaml", stage.folder) as project:
        project.compose("create host1")
        project.compose("run --rm --no-deps host1 --version")
        done = project.compose("run --rm --no-deps --user 4711:4711 host1", check=False)
        expect("--user 1000" in done.stdout + done.stderr, "a server names the owner of its volume", done)


def stop_during_start(stage: Stage) -> None:
    """A worker that is stopped as soon as it has started ends at once."""
    with Project(stage.engine, stage.current, "compose.single.yaml", stage.folder) as project:
        project.compose("create worker")
        container = project.compose("ps --all --quiet worker").stdout.strip()
        for _ in range(3):
            stage.engine("start", container)
            began = time.monotonic()
            stage.engine("stop", "-t", str(2 * MAX_STOP_SECONDS), container)
            expect(time.monotonic() - began < MAX_STOP_SECONDS, "the worker ends at its first SIGTERM")
            status = stage.engine("inspect", "--format", "{{.State.ExitCode}}", container).stdout.strip()
            expect(status in ("0", "143"), "the SIGTERM has ended the worker", project.logs())


def one_server(stage: Stage) -> None:
    """One server makes a backup, loses its volume, and recovers."""
    page = "guide/clusters.md", "### Start with one server"
    start, replacement, recovery = (block.splitlines() for block in _blocks(*page, "text"))
    with Project(stage.engine, stage.current, "compose.single.yaml", stage.folder) as project:
        project.compose(start[-1])
        project.output_of("host1", "dida put witness kept")
        _check_work(project, "host1")
        *replacing, check = replacement
        expect(project.compose(check, check=False).returncode, "the check of the backups fails without any")

        changes, definition = yaml.safe_load(_blocks(*page, "yaml")[0]), yaml.safe_load(project.file.read_text())
        definition["services"]["host1"] |= changes.pop("services")["host1"]
        project.file.write_text(yaml.safe_dump(definition | changes))
        (project.folder / SETTINGS_FILE).write_text(_blocks(*page, "toml")[0])
        with (project.folder / "dida.env").open("a") as secrets:
            secrets.write("DIDA_BACKUP_PASSPHRASE='my #1 phrase'\n")
        for line in replacing:
            project.compose(line)
        wait_until("there is a backup", lambda: project.compose(check, check=False).returncode == 0)

        project.lose_volume("host1")
        project.compose("up --detach host1")
        wait_until("the server asks for a recovery", lambda: "dida recover" in project.logs("host1"))
        for line in recovery:
            project.compose(line)
        _check_work(project, "host1")
        project.await_health("host1")


def three_servers(stage: Stage) -> None:
    """Three servers outlive a killed leader and a lost volume, and a stop waits for a long task."""
    with Project(stage.engine, stage.current, "compose.yaml", stage.folder) as project:
        project.compose(UP)
        project.await_health("host1")
        logs = project.logs()
        expect("as the server" in logs and "add a third" not in logs, "servers join without advising a third", logs)
        project.output_of("host1", "dida put witness kept")

        nodes = _nodes(project)
        leader = next(name for node in nodes for name in SERVERS if node.get("leading") and name in node["url"])
        other = next(name for name in SERVERS if name != leader)
        project.compose(f"kill {leader}")
        _check_work(project, other)
        project.compose(UP)
        project.await_health(leader)

        project.lose_volume(other)
        project.compose(UP)
        project.await_health(other)
        _check_work(project, other)

        task = _python(project, f"print(slow.delay({SLOW_TASK_SECONDS}).id)")
        wait_until("the slow task begins", lambda: "the slow task has begun" in project.logs("worker"))
        project.compose("stop worker")
        project.compose(UP)
        result = _python(project, f"print(app.AsyncResult({task!r}).get(timeout=10))")
        expect(result == "finished", "the slow task has finished", result)
        expect(project.logs("worker").count("the slow task has begun") == 1, "the slow task has begun once")


def rolling_update(stage: Stage) -> None:
    """A cluster of the previous release is updated one server at a time, and works after each."""
    loop = _blocks("reference/clusters.md", "### Update the servers", "text")[1]
    replacement, workers = re.findall(r"docker compose .* up .*", loop)
    with Project(stage.engine, stage.previous, "compose.yaml", stage.folder) as project:
        project.compose(UP)
        project.await_health("host1")
        project.output_of("host1", "dida put witness kept")
        project.take(stage.current)
        for server in reversed(SERVERS):
            project.await_health(server)
            project.compose(replacement.replace("$server", server))
            _check_work(project, server)
        project.compose(workers)
        _check_work(project, "host1")
        project.await_health("host1")
        wait_until("the ledger has the new format", lambda: LEDGER_FORMAT in _formats_in_use(project))


CHAPTERS = {
    each.__name__: each for each in (first_contact, stop_during_start, one_server, three_servers, rolling_update)
}
