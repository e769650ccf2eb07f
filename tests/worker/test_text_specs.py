"""Which tasks of an operators directory need an import before their first run, and what a worker then knows of them."""

import pytest

from dida.worker.runner.code.loading import OperatorFolder
from tools.harness.specs import specs_in


def write_task(folder, options, kind="def", more=""):
    (folder / "jobs.py").write_text(f"import dida\nCOMMON = {{}}\n@dida.task({options})\n{kind} job(): ...\n{more}")


@pytest.mark.parametrize(
    ("options", "kind", "is_complete"),
    [
        ("", "def", True),
        ("retries=3, timeout=LIMIT, on='gpu'", "def", True),
        ("isolation='process'", "def", True),
        ("engine='dask'", "def", True),
        ("loop='twisted'", "async def", True),
        ("retry_on=transaction.Error", "def", True),
        ("timeout=0", "def", False),
        ("retries=-1", "def", False),
        ("**COMMON", "def", False),
        ("on=label()", "def", False),
        ("priority=1", "def", False),
        ("isolation='process'", "async def", False),
        ("isolation='pool', engine='dask'", "def", False),
        ("loop='asyncio'", "def", False),
    ],
)
def test_the_text_is_enough_only_if_it_shows_every_option(tmp_path, options, kind, is_complete):
    write_task(tmp_path, options, kind)
    folder = OperatorFolder(str(tmp_path))
    assert folder.specs(folder.operators())["job"].is_complete == is_complete


@pytest.mark.parametrize(
    ("options", "more", "said"),
    [("isolation='process'", "", "write def, not async def"), ("**COMMON", "import missing", "No module named")],
)
def test_a_spec_says_why_it_stays_incomplete(tmp_path, options, more, said):
    write_task(tmp_path, options, "async def", more)
    spec = specs_in(tmp_path)["job"]
    assert not spec.is_complete
    assert said in spec.problem
