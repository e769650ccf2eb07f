"""A backlog slows nobody down: a request costs the leader the same beside a hundred times as many open runs."""

from string import Template

import pytest

from dida.scheduler.server.node import SchedulerNode
from tests.support.backlogged import TASK, backlogged

SMALL, LARGE = 6, 600
"""How many runs of each kind are in the backlog."""
NOISE = LARGE // 2
"""The lines by which a request may differ. Reading the runs of just one kind takes at least twice as many."""
SCRAPE = "a scrape of the metrics"

REPEATED_BY_PAGES = [
    # The pages ask for more runs at once. Here, even the small backlog must fill a page.
    *(
        f'runs {{"state":"going on","phase":"{phase}","limit":5}}'
        for phase in ("queued", "parked", "compensating", "waiting", "running")
    ),
    'runs {"phase":"failed","expected":false,"limit":5}',
    'runs {"limit":5}',
    'runs {"limit":5,"from":"$old"}',
    'runs {"sent_by":"$old","limit":5}',
    'runs {"sent_by":"$sender","limit":5}',
    'result $old {"timeout":0,"detail":true}',
    'result $short {"timeout":0,"detail":true}',
    'result old-task {"timeout":0,"detail":true}',
    'result $flow {"timeout":0,"detail":true}',
    'result $fan_out {"timeout":0,"detail":true}',
    "tree $flow",
    "published $flow",
    'stream $flow {"wait":0}',
    'changes $change {"deadline":0.01}',
    "deployments",
    'failures {"age":86400}',
    "queues",
    "schedules",
    "stats",
    'stats {"range":"hour"}',
    'status {"detail":true}',
    "system",
    'workers {"detail":true}',
    SCRAPE,
]
ABOUT_ONE_RUN = [
    f'run succeed {TASK} {{"durable":true,"wait":1}}',
    f'run fail {TASK} {{"durable":true,"wait":1}}',
    f'start-runs {{"runs":[{{"input":"","operator":["{TASK}"],"durable":true,"id":"$new"}}]}}',
    "result $done",
    'result $number {"timeout":0,"others":true}',
    "result unknown-task",
    'runs {"key":"unknown"}',
    'await-runs {"runs":["$done"]}',
    'kept-runs {"runs":["$done"]}',
    "cancel $queued",
    "cancel $flow",
    'cancel-runs {"runs":["$queued"]}',
    'revoke {"tasks":["$new"]}',
    'tasks open {"ids":["old-task"]}',
    "retry $failed",
    "retryable $failed",
    f'redoable $caller {{"tasks":["{TASK}"]}}',
    f'redo $caller {{"tasks":["{TASK}"]}}',
    'retry-runs {"runs":["$failed"]}',
    "signal $flow other 1",
    "signal $fan_out other 1",
    'ask $flow other 1 {"wait":0}',
    "outdated $flow",
    'upgrade $flow {"dry_run":true}',
    "stack $running",
    "permit $running",
    'delete-runs {"runs":["$done"]}',
    'delete-runs {"runs":["$failed"]}',
]
REPORTS = [
    f'completed {{"run":"$step","position":0,"operator":"{TASK}","worker":"simulated1","ms":1}}',
    f'ended {{"run":"$step","chain":[{{"operator":"{TASK}","position":0,"worker":"simulated1","host":"a","port":1}}]}}',
    f'failed {{"run":"$step","position":0,"operator":"{TASK}","worker":"simulated1","reason":"raised"}}',
    'returned {"run":"$step","position":0,"round":0,"reason":"stopping"}',
    'reassign {"run":"$step","position":0}',
    'superseded {"run":"$step","position":0,"epoch":[0,""],"by":[1,"w"]}',
    'emit {"run":"$step","values":["1"]}',
    'once {"run":"$step","name":"a","value":"1"}',
    "defaults $step text",
    "holding simulated1",
]
OTHERS = [
    "ping",
    "status",
    "blobs",
    "debug off",
    "revoked",
    "worker-stats",
    "operator-times",
    "outboxes",
    'relay {"runs":[]}',
    'put-result $new {"value":"1"}',
    "get-results",
    "queue pause paused",
    'queue set spare {"concurrency":2}',
    "queue-if pause paused",
    f'schedule set nightly {{"operators":["{TASK}"],"every":86400,"queue":"paused","overlap":"skip"}}',
    "schedule-if resume nightly",
    "run-schedule nightly",
    "runner-schedule resume nightly",
    "run-runner-schedule nightly",
    'run-past-times nightly {"since":"3d","dry_run":true}',
    "broadcast $new ping",
    'replies unknown {"wait":0}',
    'delete-runs {"state":"failed"}',
    f'delete-runs {{"operator":"{TASK}"}}',
    'delete-runs {"sent_by":"$sender"}',
    'delete-runs {"all":true}',
]
MEANT_TO_GROW = {
    'runs {"tags":{"order":"7"}}': "a search that a person asks for reads the open runs, a page at a time",
    'queue set keyed {"per_key":1}': "new limits put the queue's runs in a new order",
    "tasks reserved": "it lists the open tasks of a framework",
    "tree $fan_out": "it counts the workflow's own calls, which are a part of the backlog here",
    "outdated": "it lists the open workflows",
    "queue purge paused": "it cancels the backlog",
}
NOT_MEASURED = {
    "the connection": "auth caller crash cut help monitor quit several",
    "nodes": "leaving reach register storage worker",
    "a plain run, which is never in a backlog": "adopt",
    "deployed code": "deploy download install upload",
    "the archive or the blob store, for a backup or another scheduler": (
        "backup-blobs backup-history pull-history push-history"
    ),
    "the application's database": "outbox report-outbox",
}
"""The verbs that are not sent, by what they are about."""
REFUSED = {
    "result unknown-task": "error no-such-run",
    "run-schedule nightly": "error bad-request",
    "runner-schedule resume nightly": "error forbidden",
    "run-runner-schedule nightly": "error forbidden",
}
"""The requests that are meant to be refused. Any other may only time out, as a question about an open run does."""
REQUESTS = [*REPEATED_BY_PAGES, *ABOUT_ONE_RUN, *REPORTS, *OTHERS, *MEANT_TO_GROW]


def cost_of(leader, request):
    """Return the lines that a request takes. The better of two tries leaves out periodic work."""

    def once():
        if request == SCRAPE:
            return leader.count_lines(lambda: list(leader.node.metrics()))
        line, replies = Template(request).substitute(leader), []
        lines = leader.count_lines(lambda: replies.append(leader.ask(line)))
        assert replies[0].startswith(("ok", "no", REFUSED.get(request, "error timed-out"))), (line, replies)
        leader.settle()
        return lines

    if request.startswith("queue purge"):  # it cannot be repeated
        return once()
    return min(once() for _ in range(2))


def test_every_verb_is_measured_or_listed():
    """Whoever adds a verb must add its usual request here."""
    measured = {request.split()[0] for request in REQUESTS if request != SCRAPE}
    listed = {verb for verbs in NOT_MEASURED.values() for verb in verbs.split()}
    assert measured | listed == set(SchedulerNode.vocabulary)
    assert not measured & listed


@pytest.mark.parametrize("has_archive", [True, False], ids=["archive", "memory"])
def test_only_the_listed_requests_grow_with_the_backlog(tmp_path, has_archive):
    """What a page repeats, and what concerns one run, costs the same beside any backlog."""
    costs = {}
    for size in (SMALL, LARGE):
        with backlogged(tmp_path / str(size), size, has_archive) as leader:
            costs[size] = {request: cost_of(leader, request) for request in REQUESTS}

    grown = {
        request: (small, costs[LARGE][request])
        for request, small in costs[SMALL].items()
        if costs[LARGE][request] > small + NOISE
    }
    assert set(grown) == set(MEANT_TO_GROW), grown
