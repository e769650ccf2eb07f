"""What the simulated workers offer, and what the simulated operators and queues need of them."""

from __future__ import annotations

from typing import NamedTuple

from tools.sweeps.simulator.operators import ANY_TASK, GPU_TASK, LIVE, POOL_TASK, PROGRAMS, RATED_TASK

PROCESSES = 1
THREADS = 3
"""The number of threads of each simulated worker."""
POOLED = (*list(PROGRAMS)[:1], *list(LIVE)[:1], POOL_TASK, RATED_TASK)
"""The operators that run in a worker's process pool. Their durable steps wait at the scheduler for a free process."""
WORKER_LABELS = {"w1": ("gpu",), "w2": ("gpu", "eu"), "w3": ("eu",)}
OPERATOR_LABELS = {GPU_TASK: "gpu"}
QUEUE_LABELS = {"local": "eu"}
OPERATOR_RATES = {RATED_TASK: 3.0}
RESERVED_WORKER, RESERVED_QUEUE = "w3", "checkout"
"""The worker that `Plan.reserved` reserves for one queue, and that queue.

If `Plan.periodic` is "reserved", all workers are reserved for that queue for a while.
"""
NESTED_QUEUE = "nested"
"""The queue of tasks that wait for other tasks, either in the same queue or in a mail queue."""
LIMITED_MAIL, KEYED_MAIL = "limited-mail", "keyed-mail"
"""Two queues with concurrency limits: the first limits all its runs, and the second limits each key.

Some tasks in `NESTED_QUEUE` wait for runs in these queues.
"""
TASKS = (POOL_TASK, GPU_TASK, ANY_TASK, RATED_TASK)


class Place(NamedTuple):
    """The kind of worker slot that a step needs."""

    labels: tuple[str, ...] = ()
    is_process: bool = False
    has_rate: bool = False
    is_reserved: bool = False


ANY_THREAD = Place()


def place_for(operator: str, queue: str) -> Place:
    """Return the kind of worker slot that an operator's steps need in the given queue."""
    labels = filter(None, (OPERATOR_LABELS.get(operator), QUEUE_LABELS.get(queue)))
    return Place(tuple(labels), operator in POOLED, operator in OPERATOR_RATES, queue == RESERVED_QUEUE)
