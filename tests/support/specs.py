"""Gives tasks their specs: in a scheduler's catalog, as the reports of workers would, or in their definitions."""

from msgspec.structs import replace

from dida.protocols.wire.specs import NO_OPTIONS, SpecTables
from dida.scheduler.runs.declared_code import OwnCode
from dida.worker.runner.code.loading import OperatorFolder


def list_code(catalog, worker, operators, others=(), unable=None, is_broken=False, aliases=None, **tables):
    """Report a worker's operators, with their options as the fields of `SpecTables`."""
    found = SpecTables(**tables)
    code = OwnCode(found.read(operators), frozenset(found.sensitive), aliases or {})
    catalog.on_list(worker, operators, others, unable or {}, code, is_broken)


def add_options(catalog, worker, names, **options):
    """Add options to the specs that a worker has reported, and leave its list of operators as it is."""
    code = catalog.declared._reports.get(worker) or OwnCode({})
    specs = {name: replace(code.specs.get(name, NO_OPTIONS), **options) for name in names}
    catalog.declared.on_report(worker, code._replace(specs={**code.specs, **specs}))


def add_pool(catalog, worker, processes, pooled):
    """Give a worker a pool, and make operators use it."""
    catalog.on_pool(worker, processes)
    add_options(catalog, worker, pooled, is_pooled=True)


def add_labels(catalog, worker, labels, needed):
    """Give a worker its labels, and operators the label that each one needs."""
    catalog.labels[worker] = labels
    catalog.revision += 1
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
