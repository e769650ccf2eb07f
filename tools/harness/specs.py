"""Gives a scheduler's catalog the offers of workers, and tasks their specs."""

from weakref import WeakKeyDictionary

from msgspec import UNSET
from msgspec.structs import replace

from dida.protocols.wire.grammar import unstructure
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.offers import WorkerOffer
from dida.protocols.wire.specs import NO_OPTIONS, reply_fields
from dida.worker.runner.code.loading import OperatorFolder

_CURRENT_RELEASE = {"format": LEDGER_FORMAT}
_NO_CODE = {
    **reply_fields({}, (), ()),
    "classes": (),
    "unable": {},
    "broken": False,
    "aliases": {},
    "named_queues": (),
    "other_queues": (),
}
_given = WeakKeyDictionary()
"""The fields that each worker of a catalog has been given so far."""


def offer(catalog, worker, **fields):
    """Let a worker of this release send a `WorkerOffer`, and return it. Other fields stay as in the previous call.

    `operators` are names. Until they are given, the worker has no list, and so may have any operator.
    """
    defaults = _CURRENT_RELEASE | {"threads": catalog.offers.threads.get(worker, 4)}
    given = _given.setdefault(catalog, {}).setdefault(worker, defaults)
    given |= {name: value if value is UNSET else unstructure(value) for name, value in fields.items()}

    sent = WorkerOffer(**given | {"operators": dict.fromkeys(given.get("operators", ()), "")})
    problems = catalog.offers.on_offer(worker, sent)
    assert not problems, problems
    if "operators" not in given:
        catalog.offers.on_no_reply(worker)
    return sent


def list_code(catalog, worker, operators, **fields):
    """Replace a worker's operators and all their options. Its resources stay."""
    offer(catalog, worker, operators=operators, **_NO_CODE | fields)


def add_options(catalog, worker, names, **options):
    """Add options to the specs that a worker has reported, and leave its list of operators as it is."""
    last = offer(catalog, worker)
    specs = last.spec_tables().read(last.operators)
    changed = {name: replace(specs.get(name, NO_OPTIONS), **options) for name in names}
    offer(catalog, worker, more_specs=specs | changed)


def add_pool(catalog, worker, processes, pooled):
    """Give a worker a pool, and make operators use it."""
    offer(catalog, worker, processes=processes)
    add_options(catalog, worker, pooled, is_pooled=True)


def add_labels(catalog, worker, labels, needed):
    """Give a worker its labels, and operators the label that each one needs."""
    offer(catalog, worker, labels=labels)
    for name, label in needed.items():
        add_options(catalog, worker, [name], label=label)


def change_spec(definition, **options):
    """Change the options of a task that is defined already, as the settings of an application do."""
    definition.spec = replace(definition.spec, **options)


def specs_in(directory):
    """Return the specs of an operators directory, once a worker has imported what it must."""
    folder = OperatorFolder(str(directory))
    operators = folder.operators()
    folder.complete([name for name, spec in folder.specs(operators).items() if not spec.is_complete])
    return folder.specs(operators)
