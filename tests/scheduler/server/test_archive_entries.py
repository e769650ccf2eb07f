"""The entries that a scheduler makes of its ended runs."""

from contextlib import closing

import pytest

import dida
from dida.scheduler.archive.history import Archive
from dida.scheduler.core.ended import Ended
from dida.scheduler.executions import archived


@pytest.mark.parametrize(("kind", "phase"), [("step", "done"), ("flow", "done"), ("flow", "failed")])
def test_the_entry_of_a_retry_replaces_the_failure_whatever_the_clocks_say(dida_client, tmp_path, kind, phase):
    errors = ["first", "second"] if phase == "failed" else ["first"]

    @dida.operator
    def step() -> None:
        if errors:
            raise ValueError(errors.pop(0))

    @dida.flow
    async def flow(flow) -> None:
        await flow.call(step)

    run = dida_client.options(durable=True).submit({"step": step, "flow": flow}[kind])
    ended = Ended(dida_client.system.durable.machine)
    run.outcome()
    ended.get(run.id).ended += 3600  # the clock of the leader at that time was ahead
    failure = ended.entry(ended.get(run.id))
    run.retry().outcome()
    retry = ended.entry(ended.get(run.id))
    with closing(Archive(tmp_path, 86_400, 2**30)) as archive:
        archive.put([failure])
        assert archive.missing([ended.stamp(ended.get(run.id))]) == [run.id]
        archive.put([retry])
        archive.put([failure])  # as a scheduler that was down copies it
        listed = archived.listed(archive.get(run.id), None)
    assert listed["phase"] == phase
    assert "first" not in listed.get("reason", "")


@dida.task
def echo(text: str) -> str:
    return text


@dida.task(sensitive=True)
def secret(text: str) -> str:
    return text


@dida.task
def refuse(text: str) -> str:
    raise ValueError(text)


@dida.flow
async def relay(flow, text: str) -> str:
    return await flow.call(echo, text)


def test_a_postponed_entry_is_the_same_after_its_leader_has_gone(dida_client):
    run = echo.options(key="once", tags={"a": "b"}).enqueue("a")
    run.outcome()
    ended = Ended(dida_client.system.durable.machine)
    entry, build = ended.entry(ended.get(run.id)), ended.postponed_entry(ended.get(run.id))
    dida_client.system.durable.crash()
    assert build() == entry


@pytest.mark.parametrize(
    ("text", "chain"),
    [("a", [echo, refuse]), ("a", [relay]), ("a", [secret]), ("a" * 5000, [echo])],
    ids=["retried", "pruned", "no longer sensitive", "moved to a blob"],
)
def test_the_entry_of_a_run_that_can_still_change_is_built_at_once(dida_client, text, chain):
    run = dida_client.options(durable=True).run(text, chain)
    run.outcome()
    ended = Ended(dida_client.system.durable.machine)
    assert ended.postponed_entry(ended.get(run.id)) is None
