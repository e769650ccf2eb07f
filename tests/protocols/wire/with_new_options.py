"""A program for a copy of DIDA with the options of docs/contributors/extend.md. It uses them wherever they apply."""

import tomllib
from contextlib import nullcontext
from pathlib import Path

import msgspec
from click.testing import CliRunner

import dida
from dida.cli import queues, runs
from dida.client.admin.declared import Declared
from dida.http import api, exchange, openapi
from dida.machine.project.config import Project
from dida.protocols.wire import grammar
from dida.protocols.wire.runs import Run
from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.ledger.store.table import Table
from dida.testing import local_client

GIVEN = {"tenant": "u", "expires": "1m", "notes": {"a": "b=c"}}
STORED = GIVEN | {"expires": 60.0}
FLAGS = "--tenant u --expires 1m --note a=b=c"
TOML = """s = {input = "toml", operators = "echo", every = 1, tenant = "u", expires = "1m", notes = {a = "b=c"}}"""


@dida.operator
def echo(text: str) -> str:
    return text


@dida.flow
async def fails(flow: dida.Flow, text: str) -> None:
    flow.options(**GIVEN).on_failure(echo, "compensation")
    await flow.options(**GIVEN).call(echo, "call")
    await flow.options(**GIVEN, undo=echo).call(echo, "undo")
    raise ValueError(text)


def command(click_command, words):
    return CliRunner().invoke(click_command, words, catch_exceptions=False).exit_code


def http(method, path, **body):
    route, words = api.match(method, path, tuple(path.split("/")[1:]))
    asked = exchange.Exchange(d._talk, words, {}, None, exchange.parsed(route.body, body, "body"), None, None)
    return d._drive(route.answer(asked)).fields


stored, put = {}, Table.put


def remember(table, row):
    if isinstance(row, Job) and row.operators == ("echo",):
        stored[row.id] = msgspec.json.decode(msgspec.json.encode(row), type=Job)
    put(table, row)


Table.put = remember
d = local_client()
runs.system = queues.system = lambda url, **options: nullcontext(d)
queues.warn_of_missing = lambda client, operators: None

d.options(**GIVEN).call(echo, "client")
d.submit(fails, "").outcome()
d.ask("localhost:2000", grammar.decode(b"run line echo " + grammar.to_json(STORED), {"run": Run})[1])
Path("inputs").write_text("map\n")
assert command(runs.run, f"run echo {FLAGS}") == command(runs.map_, f"inputs echo --detach {FLAGS}") == 0
assert command(runs.run, "run echo --note a") == 2
http("POST", "/v1/runs", input="post", operators=["echo"], **GIVEN)
d.set_schedule("python", "set_schedule", echo, every=1, **GIVEN)
assert command(queues.set_schedule, f"cli schedule echo --every 1 {FLAGS}") == 0
Declared(Project(schedules=tomllib.loads(TOML))).apply(d)
http("PUT", "/v1/schedules/http", input="put", operators=["echo"], every=1, **GIVEN)
d.advance(1.5)

ways = "client call undo compensation line run map post set_schedule schedule toml put"
assert {job.input for job in stored.values()} == set(ways.split()), stored
for job in stored.values():
    assert {name: job.option(name) for name in STORED} == STORED, job
assert STORED.items() <= http("GET", "/v1/schedules/http").items()
for body in ("NewRun", "ScheduleSettings"):
    assert STORED.keys() < openapi.document()["components"]["schemas"][body]["properties"].keys()
for method in (d.options, d.set_schedule, dida.Flow.options):
    assert "`expires`: drop the run" in method.__doc__
