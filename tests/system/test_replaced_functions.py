"""The manual lists everything of the standard library that a runner replaces."""

import re

from tests.support.apps import System, write
from tools.manual.tables import DOCS

APPLICATION = """
import asyncio, functools, linecache, os, sys
import dida

def is_cached_from_outside(value):
    "A cache has no code of its own. A public function that the standard library itself caches is decorated."
    if type(value) is not type(functools.cache(int)) or getattr(value, "__name__", "").startswith("_"):
        return False
    code = getattr(value.__wrapped__, "__code__", None)
    if code is None:
        return True
    return linecache.getline(code.co_filename, code.co_firstlineno).lstrip().startswith("def ")

def is_didas(value):
    value = getattr(value, "__func__", value)
    if is_cached_from_outside(value):
        return True
    if type(value).__name__ == "partial":
        value = value.func
    code = getattr(value, "__code__", None) if callable(value) else None
    return getattr(code, "co_filename", "").startswith(os.path.dirname(dida.__file__) + os.sep)

def replaced():
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in sys.stdlib_module_names:
            continue
        if type(module).__module__.startswith("dida."):
            yield f"{name}.__class__"
        for attribute, value in list(vars(module).items()):
            if isinstance(value, type) and (value.__module__, value.__name__) == (name, attribute):
                yield from (f"{name}.{attribute}.{each}" for each, it in vars(value).items() if is_didas(it))
            elif is_didas(value):
                yield f"{name}.{attribute}"

@dida.task
def in_thread() -> list[str]:
    return list(replaced())

@dida.task
async def in_loop() -> list[str]:
    return await asyncio.to_thread(lambda: list(replaced()))

@dida.task(isolation="pool")
def in_pool() -> list[str]:
    return list(replaced())

@dida.task(isolation="process")
def in_process() -> list[str]:
    return list(replaced())

@dida.flow
async def after_a_workflow(flow: dida.Flow) -> list[str]:
    return list(replaced())

while_importing = list(replaced())

@dida.task
def at_import() -> list[str]:
    return while_importing
"""


def test_the_list_is_complete(tmp_path):
    with System(write(tmp_path, {"jobs.py": APPLICATION, "dida.toml": '[app]\nmodules = ["jobs"]'})) as system:
        system.worker()
        with system.connect(deadline=60) as d:
            tasks = ("in_thread", "in_loop", "in_pool", "in_process", "at_import", "after_a_workflow")
            found = {name for task in tasks for name in d.call(task)}

    section = (DOCS / "reference/compatibility.md").read_text().partition("## What a runner replaces")[2]
    rows = re.findall(r"(?m)^\| (`.*?) \|", section.partition("\n## ")[0])
    assert {name for row in rows for name in re.findall(r"`(.+?)`", row)} == found
