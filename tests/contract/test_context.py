"""A task sees the same `ctx` however it is executed, also after an option was added as extend.md says."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from dida.functions.link import AttemptContext
from dida.protocols.wire import grammar
from dida.protocols.wire.options import Option
from tools.harness.nodes import ROOT, free_port

TASKS = '''
import json, os
import dida

@dida.task(atomic=True)
def describe(ctx: dida.Context, fails: bool) -> str:
    """Return each value that ctx offers, without what must differ from run to run."""
    values = {name: getattr(ctx, name) for name in dir(ctx) if not name.startswith("_")}
    plain = {name: it for name, it in values.items() if isinstance(it, str | int | None)}
    plain["idempotency_key"] = ctx.idempotency_key.partition("-debug-")[0].replace(ctx.run, "RUN")
    plain |= {"run": "RUN", "input": json.loads(ctx.input) == fails, "names": sorted(values)}
    plain |= {"scheduled_at": str(ctx.scheduled_at), "started_at": ctx.started_at >= ctx.scheduled_at}
    if fails and "FIXED" not in os.environ:
        raise dida.NonRetryable("as asked")
    return json.dumps(plain)

@dida.flow
async def paths(flow: dida.Flow, text: str) -> None:
    seen = [await flow.options(deadline=60).call(describe, False)]  # the leader launches this one
    for _ in range(20):
        seen.append(await flow.call(describe, False))
    flow.publish("seen", seen)
    await flow.call(describe, True)
'''
DRIVER = """
import json, sys
import dida, tasks
from dida.scheduler.ledger.replay.atomic import RAN_AHEAD
from dida.testing import local_client

with local_client() if sys.argv[1] == "test" else dida.connect() as d:
    d.set_schedule("once", "", tasks.paths, cron="0 0 1 1 *", tenant="ann")
    run = d.run_schedule("once", at="2020-01-01T00:00:00")
    assert "as asked" in run.outcome(60).reason
    calls = run.children().children
    assert run.status().tenant == d.find(calls[0]["run"]).status().tenant == d.runs().runs[0].tenant == "ann"
    is_any_ahead = any(d.find(call["run"]).outcome().steps[0].why == RAN_AHEAD for call in calls[:-1])
    print(json.dumps([run.id, is_any_ahead, [json.loads(each) for each in run.published()["seen"]]]))
"""


def add_the_option(root):
    guide = (ROOT / "docs/contributors/extend.md").read_text()
    changes = re.findall(r"^(dida/\S+\.py): (.+)\n(    tenant.*\n)", guide, re.MULTILINE)
    assert 0 < len(changes) <= 5
    for name, classes, line in changes:
        text = (root / name).read_text()
        for each in classes.split():
            text = re.sub(rf'(?s)(class {each}\b.*?""".*?"""\n)', lambda head, line=line: head[0] + line, text, count=1)
        (root / name).write_text(text)


@pytest.mark.system
def test_all_of_ctx_is_the_same_on_every_path(tmp_path):
    def python(*words, **variables):
        environment = os.environ | variables | {"PYTHONPATH": str(tmp_path / "copy")}
        environment.pop("DIDA_TLS", None)  # `make secured` sets it for nodes that are started by hand
        done = subprocess.run([sys.executable, *words], cwd=project, env=environment, capture_output=True, timeout=120)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout

    shutil.copytree(ROOT / "dida", tmp_path / "copy/dida")
    add_the_option(tmp_path / "copy")
    (project := tmp_path / "project").mkdir()
    (project / "tasks.py").write_text(TASKS)
    (project / "dida.toml").write_text('storage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ["tasks"]\n')

    python("-m", "dida.cli.main", "up", "--detach", f"--ports={free_port()}")
    try:
        flow, is_any_ahead, seen = json.loads(python("-c", DRIVER, "real"))
        seen.append(json.loads(python("-m", "dida.cli.main", "debug", flow, "--yes", FIXED="1")))
    finally:
        python("-m", "dida.cli.main", "down")
    tested_flow, _, tested = json.loads(python("-c", DRIVER, "test"))

    assert is_any_ahead
    assert (seen[0]["tenant"], seen[0]["caller"]) == ("ann", flow)
    assert seen[0]["scheduled_at"].startswith("2020-01-01")
    assert seen == [seen[0]] * 22
    assert tested == [seen[0] | {"caller": tested_flow}] * 21


def test_a_runner_understands_the_context_from_a_worker_of_the_previous_release():
    """That worker starts runners of this release if DIDA is upgraded in place."""
    context = grammar.decoder_of(AttemptContext).decode(b'[2,1.5,0.0,"",true,"r1","",0,false,7]')
    assert (context.attempt, context.caller, context.leader_time, context.predates_format_9) == (2, "r1", 7, True)


def test_an_option_for_the_task_must_make_its_run_durable():
    with pytest.raises(TypeError, match="must be durable"):
        Option("a plain run would drop it", str, "", durable=False, for_task=True)
