"""`every_crash`: runs a chain or a flow once for each moment at which it can be interrupted."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from dida.functions.encoding import encode
from dida.functions.flows.definition import FlowDefinition
from dida.protocols.wire.runs import GOING_ON
from dida.testing import chains
from dida.testing.chains import Execution, NotDeterministic, Operators, target_of
from dida.testing.client import local_client
from dida.testing.ledger import LocalScheduler
from dida.testing.worker import Crash, Meanwhile

Signals = Mapping[str, object] | Sequence[tuple[str, object]]


def every_crash(
    operators: Operators,
    input: object = "",
    records: Mapping[str, object] | None = None,
    folder: str = "operators",
    meanwhile: Meanwhile = None,
    zombie: bool = False,
    *,
    signals: Signals = (),
    may_fail: bool = False,
) -> Iterator[Execution]:
    """Run a chain or a flow repeatedly, with a crash at a different point each time.

    In a chain, the worker dies after each read or update of a record, and at the end of each step. In a flow, scheduler
    and worker both lose their memory at each of the flow's events. In both, a worker also dies after the commit of each
    SQL step.

    A flow gets the ``signals`` in order, before any time is skipped. See `run_chain` for `meanwhile` and `zombie`. A
    flow ignores `zombie`.

    :raises NotDeterministic: if a replay differs.
    :raises RunFailed: if a flow fails. With ``may_fail`` the execution has a ``reason`` instead.
    """
    chain = [operators] if callable(operators) or isinstance(operators, str) else operators
    if not any(isinstance(target_of(each, folder), FlowDefinition) for each in chain):
        yield from chains.every_crash(operators, input, records, folder, meanwhile, zombie)
        return

    def execute(crash: Crash) -> tuple[Execution, LocalScheduler]:
        def crashes(chosen: int | None, number: int) -> bool:
            if number == chosen and meanwhile is not None:
                meanwhile(system.storage)
            return number == chosen

        with local_client(folder) as client:
            system = client.system
            system.durable.crashes = partial(crashes, crash.event)
            system.durable.dies_after = partial(crashes, crash.sql_commit)
            for key, value in (records or {}).items():
                system.storage.write(key, encode(value, f"the value for {key!r}"))
            run = client.run(encode(input, "the input"), chain)
            for name, given in signals.items() if isinstance(signals, Mapping) else signals:
                if run.status()["state"] == GOING_ON:
                    run.signal(name, given)
            system.durable.wait(run.id)
            if (status := run.status()).phase == "parked":
                raise NotDeterministic(status["reason"])
            end, steps = run.outcome() if may_fail else run.result(), system.durable.ledger.job(run.id).steps
            meta = system.storage.new_run()
            meta.run = run.id
            return Execution(end.output, steps, meta, system.storage, crash, reason=end.reason), system.durable

    _, calm = execute(Crash(0))
    for event in range(1, calm.turns + 1):
        yield execute(Crash(0, event=event))[0]
    for number in range(1, calm.sql_commits + 1):
        yield execute(Crash(0, sql_commit=number))[0]
