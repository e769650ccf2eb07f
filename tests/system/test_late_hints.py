"""A hint may name something that exists only once the application has been running for a while."""

import pytest

from tests.support.apps import System, write
from tools.harness.nodes import until

TASKS = """
from __future__ import annotations
import dida

@dida.task
def load() -> None:
    global Decimal
    from decimal import Decimal

@dida.task
def double(price: Decimal) -> int:
    return int(2 * price)
"""


@pytest.mark.parametrize("fork", ["false", "true"])
def test_a_run_that_waits_for_a_hint_starts_once_a_lazy_import_has_defined_it(tmp_path, fork):
    write(tmp_path, {"dida.toml": f'[app]\nmodules = ["shop"]\nfork = {fork}\n', "shop.py": TASKS})
    with System(tmp_path) as system:
        system.worker("--app", "dida.toml")
        with system.connect() as d:
            run = d.options(durable=True).submit("double", "1.5")
            until("it waits", lambda: "'Decimal' is not defined" in (run.status().get("waiting_for") or ""))
            d.call("load")
            assert run.value(timeout=20) == 3
