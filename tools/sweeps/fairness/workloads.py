"""The tasks, queues, workers and failovers of one seed."""

from dataclasses import dataclass, field
from math import inf
from random import Random

TASK_RATE = 4.0
"""The rate of the operator `rated`."""
KINDS = ("Retry", "celery retry", "requeue", "long backoff", "short backoff", "Wait", "restart", "debounce", "hook")
FAILING_KINDS = ("celery retry", "long backoff", "short backoff")
LIMITS = (
    {},
    {},
    {"concurrency": 1},
    {"concurrency": 2},
    {"concurrency": 12},
    {"rate": 4.0},
    {"per_key": 1},
    {"per_key_rate": 3.0},
    {"fair": True},
)
OPERATORS = (
    ["thread"],
    ["thread"],
    ["pool"],
    ["rated"],
    ["async"],
    ["thread", "pool"],
    ["thread", "async"],
    ["thread", "labelled"],
)


@dataclass(eq=False)
class Task:
    """A task of some `kind` repeats `repeats` times, `pause` seconds apart. It is sent at the time `at`."""

    name: str
    queue: str = "default"
    operator: str = "thread"
    key: str = ""
    kind: str = ""
    seconds: float = 0.3
    pause: float = 0.0
    repeats: float = inf
    at: float = 0.0
    deadline: float | None = None
    unique: str = ""
    interruption: str = ""
    """Empty, `cancel` or `timeout`. The task's thread runs on after it. A timeout is retried once."""
    holds: bool = False
    """True if its waits hold its queue."""
    successor: "Task | None" = None
    """The task that is sent as soon as this one's cancellation is accepted."""

    due: float = inf
    starts: list[float] = field(default_factory=list)
    failures: int = 0
    first_failed_at: float = 0.0
    has_kept_slot: bool = False
    """True if its latest attempt follows a backoff in its worker."""
    where: str = ""
    """Empty, or one of `in a worker`, `executing`, `sleeping`, `lingering` and `ended`."""
    run: str = ""


def place_of(task):
    """Return what a task takes of a worker: `thread`, `pool` or `async`."""
    return task.operator if task.operator in ("pool", "async") else "thread"


@dataclass
class Workload:
    tasks: list[Task]
    limits: dict[str, dict]
    threads: int = 2
    processes: int = 1
    reserved: bool = False
    """True for a third worker, which serves only the queue `other`."""
    failovers: tuple[float, ...] = ()
    broken: str = ""
    """A worker on which every attempt fails at once."""


def drawn(seed):
    rng, kind = Random(seed), KINDS[seed % len(KINDS)]
    queues = ["default", "other"][: rng.choice([1, 1, 2])]
    operators = rng.choice(OPERATORS)
    limits = {queue: rng.choice(LIMITS) for queue in queues}
    deadlines = rng.choice([[None], [None], [None, 500.0]])

    def task(name, seconds=0.0, **more):
        queue = rng.choice(queues)
        key = rng.choice("kl") if limits[queue].keys() & {"per_key", "per_key_rate", "fair"} else ""
        seconds = seconds or rng.uniform(0.3, 0.6)
        return Task(name, queue, rng.choice(operators), key, seconds=seconds, deadline=rng.choice(deadlines), **more)

    pause = {"requeue": 0.0, "long backoff": 1.1, "Wait": 0.0}.get(kind, 0.5)
    tasks = [task(f"repeater{n}", kind=kind, pause=pause, at=1.0) for n in range(rng.choice([1, 2, 6, 16]))]
    tasks += [task(f"once{n}", at=rng.choice([3.0, rng.uniform(2, 8)])) for n in range(5)]
    tasks += [task("late repeater", kind="Retry", pause=0.5, repeats=5, at=1.5)]
    tasks += [task(f"long{n}", 40.0, at=rng.choice([0.0, 4.0])) for n in range(rng.choice([0, 0, 1, 3]))]

    workload = Workload(tasks, limits, processes=rng.choice([1, 2]), reserved=len(queues) == 2 and rng.random() < 0.4)
    workload.failovers = tuple(rng.uniform(2, 40) for _ in range(rng.choice([0, 0, 1, 2])))
    if kind in FAILING_KINDS and rng.random() < 0.3:
        workload.broken = "w1"
    return workload


def with_interruptions(seed):
    """Return the workload of a seed, with further threads that are cancelled or time out."""
    workload, rng = drawn(seed), Random(f"interruptions {seed}")
    for number in range(rng.choice([0, 2, 4])):
        queue = rng.choice(sorted(workload.limits))
        key = rng.choice("klm") if workload.limits[queue].get("per_key") else ""
        unique = rng.choice(["", f"unique{number}"])
        task = Task(f"interrupted{number}", queue, key=key, unique=unique, seconds=rng.uniform(1, 4))
        task.at = rng.choice([0.0, rng.uniform(0, 10), *(time - 1 for time in workload.failovers)])
        task.interruption = rng.choice(["cancel", "timeout"])
        workload.tasks.append(task)
        if task.interruption == "cancel":
            task.successor = Task(f"successor{number}", queue, key=key, unique=unique, at=inf)
            workload.tasks.append(task.successor)
    return workload


def with_holds(seed):
    """Return the workload of `with_interruptions`, with further tasks that hold their queue a few times."""
    workload, rng = with_interruptions(seed), Random(f"holds {seed}")
    for number in range(rng.choice([0, 1, 3])):
        queue, pause = rng.choice(sorted(workload.limits)), rng.choice([0.5, 3.0, 7.0])
        at = rng.choice([rng.uniform(0, 20), *(time - 1.5 for time in workload.failovers)])
        task = Task(f"holder{number}", queue, kind="Retry", pause=pause, repeats=rng.choice([1, 3]), at=at, holds=True)
        workload.tasks.append(task)
    return workload
