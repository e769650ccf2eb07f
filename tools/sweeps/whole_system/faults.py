"""The faults of the sweep. One strikes at a time, so that the remaining nodes can usually serve."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tools.sweeps.whole_system.network import Pipe
from tools.sweeps.whole_system.trial import Fault, Standstill, Trial
from tools.sweeps.whole_system.world import GATEWAYS, SCHEDULERS, WORKERS

SHORT_SECONDS = (1, 5, 8, 20)
LASTING_SECONDS = (45,)
STANDSTILL_SECONDS = 90
"""How long a fault lasts that leaves the system unable to serve."""
LOST_SHARE = 0.15
OUTAGE_SECONDS = (8, 20, 40)
"""How long a client is without its network. All but the first outlast the timeout of a send."""


async def kill(trial: Trial, id: str) -> None:
    trial.say(f"KILL {id}")
    trial.kill(id)
    await trial.sleep(trial.rng.choice((0.5, 3, 8)))
    trial.start(id)
    await trial.sleep(5)


async def freeze(trial: Trial, ids: Sequence[str], choices: Sequence[float] = SHORT_SECONDS) -> None:
    seconds = trial.rng.choice(choices)
    trial.say(f"FREEZE {' '.join(ids)} for {seconds} s")
    for id in ids:
        trial.hosts[id].is_frozen = True
    await trial.sleep(seconds)
    for id in ids:
        trial.hosts[id].thaw()
    await trial.sleep(3)


async def drop(trial: Trial, id: str, others: Iterable[str], choices: Sequence[float] = SHORT_SECONDS) -> None:
    """Drop the packets between a node and others. Users must be served again while that lasts."""
    seconds = trial.rng.choice(choices)
    trial.say(f"DROP {id} for {seconds} s")
    links = trial.drop(id, others)
    trial.dropping_since = trial.now
    await trial.sleep(seconds)
    trial.heal(links)
    trial.dropping_since = None
    await trial.sleep(5)


async def stand_still(trial: Trial, ids: Sequence[str], others: Sequence[str], reason: str) -> None:
    """Drop the packets between nodes so that nobody can be served. The status must give that `reason` meanwhile."""
    trial.say(f"STAND STILL, since {reason}")
    links = {link for id in ids for link in trial.drop(id, others)}
    trial.standstill = Standstill(trial.now, reason)
    await trial.sleep(STANDSTILL_SECONDS)
    trial.standstill = None
    trial.heal(links)
    await trial.sleep(10)


async def lose_replies(trial: Trial) -> None:
    """For a while, reset some connections of clients and gateways in place of a reply."""

    def reset_some(pipe: Pipe, data: bytes) -> None:
        is_reply = pipe.peer.id in _clients(trial) and not pipe.host.id.startswith("@")
        if is_reply and trial.rng.random() < LOST_SHARE:
            trial.say(f"LOSE {data[:70]!r} to {pipe.peer.id}")
            pipe.abortConnection()

    trial.write_hooks.append(reset_some)
    await trial.sleep(8)
    trial.write_hooks.remove(reset_some)


def cut_off(trial: Trial, client: str) -> None:
    """Let a client lose its network for a while, as soon as what it has just written has arrived."""
    seconds = trial.rng.choice(OUTAGE_SECONDS)
    trial.say(f"CUT OFF {client} for {seconds} s")
    others = [id for id in trial.hosts if not id.startswith("@")]
    replies = {(id, client) for id in others}
    trial.dropped |= replies
    trial.at(0.1, trial.drop, client, others)
    trial.at(seconds, trial.heal, replies | {(client, id) for id in others})


async def cut_off_clients(trial: Trial) -> None:
    """Cut off each client at one of its next requests, so that the reply is lost and no repetition arrives."""
    struck: set[str] = set()

    def cut_some(pipe: Pipe, data: bytes) -> None:
        client = pipe.host.id
        if client.startswith("@") and client not in struck and trial.rng.random() < 0.5:
            struck.add(client)
            cut_off(trial, client)

    trial.write_hooks.append(cut_some)
    await trial.sleep(5)
    trial.write_hooks.remove(cut_some)
    await trial.sleep(max(OUTAGE_SECONDS) + 5)


async def lose_writes(trial: Trial) -> None:
    """Kill a storage node that has just taken plain writes, and could not pass them on."""
    id = trial.rng.choice(trial.storage)
    links = trial.drop(id, trial.storage)
    await trial.sleep(1)
    trial.at(0.1, trial.heal, links)
    await kill(trial, id)


async def restart_in_turn(trial: Trial) -> None:
    for id in trial.rng.sample(trial.node_ids, 7):
        trial.say(f"RESTART {id}")
        await trial.stop(id)
        await trial.sleep(trial.rng.choice((0.2, 1)))
        trial.start(id)
        await trial.sleep(3)


def _clients(trial: Trial) -> list[str]:
    return [id for id in trial.hosts if id.startswith("@") or id in GATEWAYS]


def _any_node(trial: Trial) -> str:
    return trial.rng.choice(trial.node_ids)


FAULTS: dict[str, Fault] = {
    "kill-leader": lambda trial: kill(trial, trial.leader),
    "kill-node": lambda trial: kill(trial, trial.rng.choice((*trial.node_ids, *GATEWAYS))),
    "kill-worker": lambda trial: kill(trial, trial.rng.choice(WORKERS)),
    "freeze-leader": lambda trial: freeze(trial, [trial.leader]),
    "freeze-node": lambda trial: freeze(trial, [_any_node(trial)]),
    "stall-storage": lambda trial: freeze(trial, trial.storage, (2, 8, 11, 13)),
    "rolling-restart": restart_in_turn,
    "lose-replies": lose_replies,
    "cut-off-clients": cut_off_clients,
    "lose-writes": lose_writes,
    "unplug-node": lambda trial: drop(trial, _any_node(trial), list(trial.hosts), (*SHORT_SECONDS, *LASTING_SECONDS)),
    "clients-lose-leader": lambda trial: drop(trial, trial.leader, _clients(trial), (8, 20, *LASTING_SECONDS)),
    "partition": lambda trial: drop(trial, trial.rng.choice(trial.storage), trial.storage, (8, 20, *LASTING_SECONDS)),
    "isolate-leader": lambda trial: drop(trial, trial.leader, trial.node_ids, LASTING_SECONDS),
    "no-majority": lambda trial: stand_still(trial, trial.storage, trial.storage, "no storage node is serving"),
    "no-leader": lambda trial: stand_still(trial, SCHEDULERS, trial.storage, "no scheduler has led for"),
}
