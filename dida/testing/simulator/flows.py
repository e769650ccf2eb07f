"""The flows of a simulation, and what must be true of them once every run has ended.

Each call that has a compensation gets a tag of its own as its argument, and so does the compensation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from dida.functions.flows.api import Flow
from dida.functions.flows.definition import FlowDefinition
from dida.functions.flows.errors import StepFailed
from dida.scheduler.ledger.store.rows import DONE, FAILED, Job

SIGNALS = "abc"
"""The values that are sent as signals to the `listener` flow, one character at a time."""
RELAYED = ("flaky", "looks", "transfer", "two")


async def _book(flow: Flow, operator: str) -> str:
    tag = f"tag-{flow.uuid().hex[:8]}"
    await flow.options(undo="acts").call(operator, tag)
    return tag


async def race(flow: Flow, input: str) -> str:
    """Race two undoable calls and a timer, and return the winner's tag, if any. The losing calls must be undone."""
    return str(await flow.first(_book(flow, "own"), _book(flow, "transfer"), flow.sleep(0.3)))


async def saga(flow: Flow, input: str) -> str:
    """Make several undoable calls, then either fail at random or return the tags of the calls that were not undone."""
    tags = await flow.gather(flow.call("flaky"), _book(flow.options(queue="slow"), "transfer"), flow.call("race", ""))
    await flow.sleep(0.5)
    tags.append(await _book(flow.options(deadline=1), "two"))
    if flow.random.random() < 0.4:
        raise ValueError("declined")
    return " ".join(map(str, tags[1:]))


async def listener(flow: Flow, heard: str) -> str:
    """Collect the signals, each racing a timer, across restarts. A lost wake-up leaves it waiting for ever."""
    try:
        heard += await flow.signal("next", str, timeout=0.3)
    except TimeoutError:
        await flow.sleep(0.2)
        heard += await flow.signal("next", str)
    if not heard.endswith(SIGNALS[-1]):
        flow.restart(heard)
    return heard


async def relay(flow: Flow, input: str) -> str:
    """Call five steps in sequence, some racing a timer. Their inputs depend on the flow's clock, which tests replay."""
    for number in range(5):
        call = flow.call(flow.random.choice(RELAYED), f"{number} {flow.now().timestamp()}")
        input += str(await (flow.first(flow.sleep(0.02), call) if number % 2 else call))[:4]
        if number == 0:
            flow.on_failure("acts", "relay")
    return input


async def cashier(flow: Flow, input: str) -> str:
    """Call atomic steps in sequence, which the worker may execute speculatively.

    Now and then, await a timer or a plain step, which must wait for their commit.
    """
    for number in range(12):
        if number % 4 == 3:
            await (flow.call("looks") if flow.random.random() < 0.5 else flow.sleep(0.05))
        input = await flow.call(flow.random.choice(("deposit", "move")), f"{input} {flow.now().timestamp()}")
    return input


async def talker(flow: Flow, input: str) -> list[str]:
    """Answer three requests, emitting stream items between steps that also emit. Return what readers should see."""
    items, total, failure = [], 0, None
    for _ in range(3):
        request = await flow.request("add", int)
        request.reply(total := total + request.value)
        items.append(f"total {total}")
        flow.emit(items[-1])
        try:
            items += (await flow.call("speaks")).split(",")
        except StepFailed as problem:
            failure = problem
    if failure:
        raise failure
    return items


FLOWS = {each.__name__: FlowDefinition(each, {}) for each in (race, saga, listener, relay, cashier, talker)}


def root_of(job: Job, jobs: Mapping[str, Job]) -> Job:
    """Return the top-level run, started by a client, from which a job descends."""
    return root_of(jobs[job.parent], jobs) if job.parent else job


def judge_flows(jobs: Mapping[str, Job]) -> Iterator[str]:
    """Yield a message for each call that was not compensated correctly, and each listener that misheard its signals."""
    booked = Counter(job.input for job in jobs.values() if job.undo and job.phase == DONE)
    undone = Counter(job.input for job in jobs.values() if job.undoing)
    for job in jobs.values():
        if job.undo:
            root, tag = root_of(job, jobs), job.input
            stands = root.phase == DONE and tag in root.steps[-1].output
            if booked[tag] - undone[tag] != stands:
                yield f"{root.id} is {root.phase}: {booked[tag]} successes and {undone[tag]} compensations of {tag}"
        elif job.operator == "listener" and job.phase in (DONE, FAILED):
            heard = job.failure.reason if job.failure else job.steps[-1].output
            if heard != job.input + SIGNALS:
                yield f"{job.id} did not hear each signal once: {heard}"
