"""Runs that release 0.13.0 has accepted finish under its rules. `open_work/write.py` wrote them."""

import shutil
import tarfile
from pathlib import Path

import pytest

import dida
from dida.protocols.wire.live import LEDGER_FORMAT
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system
DATA = Path(__file__).with_name("open_work")
IN_CI = ("app", "operators-deployed")
SAMPLES = [*IN_CI, "app-0.7", "app-deployed", "app-0.7-deployed", "app-0.8-deployed", "operators"]
OLD_DEPLOYMENTS = ("operators-deployed", "app-deployed", "app-0.7-deployed")
"""The samples whose deployment keeps the two old rules."""


@pytest.fixture(params=[name if name in IN_CI else pytest.param(name, marks=pytest.mark.release) for name in SAMPLES])
def sample(request):
    return request.param


@pytest.fixture
def machine(sample, tmp_path):
    """A machine that runs on the sample, and whose ledger has reached the newest format."""
    made = Machine(tmp_path / "machine")
    with tarfile.open(DATA / f"{sample}.tar.gz") as packed:
        for member in packed:
            (made.folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            (made.folder / member.name).write_bytes(packed.extractfile(member).read())
    code = made.folder / "operators" if sample.startswith("operators") else made.folder
    code.mkdir(exist_ok=True)
    shutil.copy(DATA / "shop.py", code)
    try:
        made(f"up --detach --ports {free_port()} --http {free_port()}")
        until("the format has risen", lambda: made.nodes()["sc1"].get("format_in_use") == LEDGER_FORMAT)
        yield made
    finally:
        made.power_off()


def await_send(d, name):
    until(f"the run that {name!r} has sent has run", lambda: d.state.get(f"sent/{name}", bool, False))


def assert_send_is_refused(d, name):
    with pytest.raises(dida.RunFailed, match=r"atomic.*key"):
        d.options(durable=True).submit("sell", name).value(60)
    assert not d.state.get(f"sent/{name}", bool, False)


def test_accepted_runs_finish_and_later_ones_follow_the_new_rules(sample, machine):
    """An atomic task may send without a key, also as a call, a hook or a compensation, and when it is retried."""
    with machine.connect() as d:
        assert d.storage.read("kept").value == "yes"
        d.resume_queue("held")
        d.find(key="order").signal("go", "time")
        d.find(key="withdrawn").signal("go", "fail")

        assert d.find(key="sell").value(60) == "sold"
        assert d.find(key="attempt").value(60) == "sold"
        assert d.find(key="order").value(60) == "tea time"
        assert "withdrawn" in d.find(key="withdrawn").outcome(60).reason
        assert "out of stock" in d.find(key="retry").outcome(60).reason
        for name in ("task", "attempt", "call", "compensation", "hook"):
            await_send(d, name)

        until("the hook has ended", lambda: d.runs(operator="alert", state="done").runs)
        d.state.set("stocked", True)
        assert d.find(key="retry").retry().value(60) == "sold"
        await_send(d, "retry")

        if sample in OLD_DEPLOYMENTS:
            assert d.find(key="greet").value(60) == "Ada: hello"
            assert d.options(durable=True).submit("sell", "old deployment").value(60) == "sold"
            machine("deploy")
        assert_send_is_refused(d, "later")
