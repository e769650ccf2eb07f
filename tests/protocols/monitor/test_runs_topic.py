"""What the monitors of workers and schedulers show of a chain."""

import pytest
import pytest_twisted

from dida.base.versions import Version
from dida.protocols.monitor.runs import MEANINGS
from dida.protocols.wire import grammar
from dida.protocols.wire.chains import Assignment, Execute, KnownValue, Meta
from dida.protocols.wire.messages import expect_ok
from dida.protocols.wire.monitor import TOPICS, Events, Monitor
from tests.support.schedulers import System

OPERATORS = """
class Echo:
    def configure_storage(self, storage):
        pass

    def process_record(self, meta, input, previous_output):
        return input + "SECRET"

class Broken(Echo):
    def process_record(self, meta, input, previous_output):
        raise ValueError("SECRET")
"""


@pytest.fixture
def system(tmp_path):
    system = System(tmp_path)
    (tmp_path / "mine.py").write_text(OPERATORS)
    yield system
    system.close()


async def events_of(link):
    reply = await link.ask(Monitor(TOPICS, deadline=0), 60)
    return grammar.structure(expect_ok(reply).object, Events).events


@pytest_twisted.ensureDeferred
async def test_a_chain_is_followed_through_the_workers_without_its_payloads_or_errors(system):
    system.start()
    links = [system.link_to(id) for id in ("sc1", "w1", "w2")]
    for link in links:
        await events_of(link)
    run = (await system.run("SECRET Echo Echo")).object["run"]
    failure = await system.run("SECRET Broken")
    assert "SECRET" in failure.words[1]

    events = [event for link in links for event in await events_of(link)]
    assert [event for event in events if "SECRET" in repr(event)] == []
    shown = {(event.sender, event.receiver, event.text) for event in events if event.topic == "runs"}
    assert {
        ("client", "sc1", "run Echo, Echo"),
        ("sc1", "w1", f"execute {run} position 0: Echo"),
        ("w1", "w2", f"execute {run} position 1: Echo"),
        ("w2", "sc1", f"ended {run}"),
        ("sc1", "client", "ok done"),
    } <= shown
    assert any(text.startswith("failed ") and text.endswith("position 0: Broken") for _, _, text in shown)


@pytest.mark.parametrize(("keys", "shown"), [("a", "a at 2.1"), ("abcde", "a at 2.1, b at 2.1, c at 2.1 and 2 more")])
def test_a_step_names_the_first_few_versions_that_its_chain_passes_on(keys, shown):
    meta = Meta("r1", "a:2000", versions=dict.fromkeys(keys, Version(2, 1)))
    chain = (Assignment("Echo", 0, "w1", "a", 4001),)
    known = (KnownValue("a", Version(2, 1), "SECRET"),)
    request = Execute(meta=meta, input="SECRET", next=0, size=1, chain=chain, left=1, known=known)
    assert MEANINGS[Execute](request).lines == [f"execute r1 position 0: Echo, with {shown}"]
