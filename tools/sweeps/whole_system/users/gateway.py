"""Users of the HTTP gateways. Each request goes to either of them."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from dida.client.awaited import Client
from tools.sweeps.whole_system.http import HttpClient
from tools.sweeps.whole_system.trial import PASSING, Trial, is_in_doubt
from tools.sweeps.whole_system.users.registry import user
from tools.sweeps.whole_system.users.runs import counted


@user("run")
async def repeats_with_id(trial: Trial, d: Client) -> None:
    """A request that is repeated with the id in its error takes effect once."""
    http, started = HttpClient(trial, "repeats_with_id.http"), []

    async def start(name: str) -> None:
        headers: dict[str, str] = {}
        body = {"input": name, "operators": ["count"], "durable": True}
        while True:
            try:
                response = await trial.attempt(http.request("POST /v1/runs", body, **headers))
            except PASSING as problem:
                if "id" in problem.object:
                    headers = {"Idempotency_Key": problem.object["id"]}
                elif is_in_doubt(problem) and not headers:
                    return  # the error itself was lost
                await trial.sleep(0.5)
            else:
                started.append((name, response.json["run"]))
                return

    for number in count():
        if not await trial.going_on():
            break
        await start(f"http{number}")

    await trial.settle()
    for name, run in started:
        await d.find(run).outcome(None)
        trial.check(await counted(trial, d, name) == 1, "a request with its error's id counts once", name)


@user("queue", "queue-if", "schedule-if")
async def repeats_with_key(trial: Trial, d: Client) -> None:
    """A change under a key is not made again after another change, and its replay says what it is."""
    http = HttpClient(trial, "repeats_with_key.http")

    async def send(line: str, key: str, body: object = None, **headers: str) -> Any:
        response = await trial.insist(lambda: http.request(line, body, Idempotency_Key=key, **headers))
        trial.check(response.status == 200, "a repeated change gets the first reply", f"{line}: {response}")
        return response

    for number in count():
        if not await trial.going_on():
            return
        queue, key = f"/v1/queues/h{number}", f"key{number}"
        await send(f"PUT {queue}", key, {}, If_None_Match="*")
        await send(f"PUT /v1/schedules/h{number}", key, {"operators": ["mark"], "every": "1d"}, If_None_Match="*")
        await send(f"POST {queue}/pause", key)
        await send(f"POST {queue}/resume", key)

        replay = await send(f"POST {queue}/pause", key)
        queues = (await trial.insist(lambda: http.request("GET /v1/queues"))).json["queues"]
        is_paused = any(each["paused"] for each in queues if each["name"] == f"h{number}")
        trial.check(not is_paused and "idempotent-replayed" in replay.headers, "a key makes a change repeatable", queue)


@user("write")
async def carries_after(trial: Trial, d: Client) -> None:
    """With `Dida-After`, any gateway shows a client its own write, or says that it is lost."""
    http = HttpClient(trial, "carries_after.http")
    for number in count():
        if not await trial.going_on(0.5):
            return
        record = f"/v1/records/after{number}"
        with suppress(*PASSING):
            written = await trial.attempt(http.request(f"PUT {record}", {"value": "there"}))
            read = await trial.attempt(http.request(f"GET {record}", Dida_After=written.headers["dida-after"]))
            is_kept = read.status == 200 or read.json["code"] == "lost-update"
            trial.check(is_kept, "Dida-After holds at any gateway", read)


@user("run")
async def resumes_events(trial: Trial, d: Client) -> None:
    """Server-sent events resume after the last id, with no item missing or repeated."""
    http = HttpClient(trial, "resumes_events.http")
    for number in count():
        if not await trial.going_on():
            return
        run = await trial.insist(partial(d.options(durable=True, key=f"events{number}").submit, "talk", 10))
        ids: list[str] = []
        while "end" not in ids:
            headers = {"Last_Event_ID": ids[-1]} if ids else {"Accept": "text/event-stream"}
            response = await trial.insist(partial(http.request, f"GET /v1/runs/{run.id}/stream", **headers))
            whole_events = response.body.decode().rpartition("\n\n")[0]
            ids += [line.removeprefix("id: ") for line in whole_events.splitlines() if line.startswith("id: ")]
            await trial.sleep(0.5)

        offsets = [str(item.offset) async for item in run.stream()]
        trial.check(ids == [*offsets, "end"], "server-sent events resume", f"{ids} of {offsets}")
