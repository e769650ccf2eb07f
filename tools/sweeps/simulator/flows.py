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
    """Race a timer and two calls that have compensations. The losing calls must be compensated.

    If a call wins, return its unique tag.
    """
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
    """Receive one signal, append it to `heard`, and restart until the last signal has come.

    The first wait for each signal has a timeout, and the second has none. So a lost wake-up makes the flow hang.
    """
    try:
        heard += await flow.signal("next", str, timeout=0.3)
    except TimeoutError:
        await flow.sleep(0.2)
        heard += await flow.signal("next", str)
    if not heard.endswith(SIGNALS[-1]):
        flow.restart(heard)
    return heard


async def relay(flow: Flow, input: str) -> str:
    """Call five steps in sequence, and race some of them against a timer.

    The inputs contain the flow's clock time, so a replay must reproduce that time.
    """
    for number in range(5):
        call = flow.call(flow.random.choice(RELAYED), f"{number} {flow.now().timestamp()}")
        input += str(await (flow.first(flow.sleep(0.02), call) if number % 2 else call))[:4]
        if number == 0:
            flow.on_failure("acts", "relay")
    return input


async def cashier(flow: Flow, input: str) -> str:
    """Call atomic steps in sequence. The worker may execute them speculatively.

    Now and then, the flow awaits a timer or a non-atomic step. These must wait until the earlier atomic steps have
    committed.
    """
    for number in range(12):
        if number % 4 == 3:
            await (flow.call("looks") if flow.random.random() < 0.5 else flow.sleep(0.05))
        input = await flow.call(flow.random.choice(("deposit", "move")), f"{input} {flow.now().timestamp()}")
    return input


async def talker(flow: Flow, input: str) -> list[str]:
    """Answer three requests. After each, emit a stream item and call a step that also emits items.

    Return the items that a reader of the stream should see.
    """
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


async def invoice(flow: Flow, input: str) -> None:
    """Make a call that clients redo, and one that they do not. Then fail with the approval that it has read."""
    await flow.call("own", "sum")
    flow.on_failure("acts", "release")
    await flow.call("looks", "kept")
    approval = await flow.signal("approve", str)
    await flow.signal("end", str)
    raise ValueError(f"approval {approval}")


REDONE_FLOW = invoice.__name__
FLOWS = {each.__name__: FlowDefinition(each, {}) for each in (race, saga, listener, relay, cashier, talker, invoice)}


def root_of(job: Job, jobs: Mapping[str, Job]) -> Job:
    """Return the top-level run from which a job descends, or the job itself if it has no parent."""
    return root_of(jobs[job.parent], jobs) if job.parent else job


def judge_flows(jobs: Mapping[str, Job]) -> Iterator[str]:
    """Check the finished flows, and yield a message for each violation.

    Each call must be compensated correctly. Each `listener` flow must have received every signal exactly once.
    """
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
