"""The boundary between the core and the adapters. Unlike the import contracts, these checks also see strings."""

import ast
import re
from graphlib import TopologicalSorter

import grimp

from tests.support.sources import SOURCES, mentioning, name_of, violations

ADAPTER = re.compile(r"\bdida\.(celery|django|pydantic_ai)\b")
REGISTRY = "dida.base.adapters"


def sources_in(*packages):
    found = [path for path in SOURCES if name_of(path).startswith(packages)]
    assert found
    return found


def test_only_the_registry_names_the_module_of_an_adapter():
    """The command line is not part of the core: `dida init` prints the settings that name an adapter."""
    naming = {name_of(path) for path in SOURCES if ADAPTER.search(path.read_text())}
    assert {name for name in naming if not (ADAPTER.match(name) or name.startswith("dida.cli."))} == {REGISTRY}


def test_loading_and_running_code_has_no_special_case_for_an_adapter():
    def rule(module, tree):
        for node in ast.walk(tree):
            for _, value in ast.iter_fields(node):
                if isinstance(value, str) and " " not in value:  # identifiers and strings, but not prose
                    assert not re.search("celery|django|pydantic_ai", value, re.IGNORECASE), value

    suspects = mentioning("(?i)celery|django|pydantic_ai", sources_in("dida.functions", "dida.worker"))
    assert violations(rule, suspects) == {}


def test_adapters_do_not_use_the_private_parts_of_the_client():
    def rule(module, tree):
        assert not re.findall(r"\b_(?:talk|drive)\b", ast.unparse(tree))

    suspects = mentioning("_talk|_drive", sources_in("dida.celery", "dida.django", "dida.pydantic_ai"))
    assert violations(rule, suspects) == {}


def test_no_import_by_a_literal_name_hides_a_cycle():
    graph = grimp.build_graph("dida", cache_dir=None)
    order = TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules})
    for path in SOURCES:
        order.add(name_of(path), *re.findall(r'import_module\("(dida\.[\w.]+)"', path.read_text()))
    order.prepare()
