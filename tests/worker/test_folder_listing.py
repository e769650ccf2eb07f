"""A worker imports no more of its operators directory than a scheduler needs to know."""

import os
from concurrent.futures import ThreadPoolExecutor
from time import sleep

import pytest
import pytest_twisted

from dida.protocols.wire.runs import ListOperators
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.loader import Loader
from dida.worker.server import listing
from tests.support.fakes import the_reactor

FILE = """
import dida, pathlib, time
with pathlib.Path(__file__).with_name("imports").open("a") as log:
    log.write("{name} ")
{more}
COMMON = {{"priority": 1}}
@dida.task({options})
def {name}(): ...
"""


class Folder:
    def __init__(self, path, loader):
        self.path = path
        self.folder = OperatorFolder(str(path))
        self._listing = listing.FolderListing(the_reactor(), self.folder, loader.run)
        (path / "imports").touch()

    def add(self, name, options, more=""):
        (self.path / f"{name}.py").write_text(FILE.format(name=name, options=options, more=more))

    async def names(self, needed, suspect=()):
        return await self._listing.names((), (), ListOperators(needed=needed, suspect=suspect))

    @property
    def imports(self):
        return (self.path / "imports").read_text().split()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "IMPORT_WAIT", 30)
    loader = Loader(the_reactor(), 30)
    yield Folder(tmp_path, loader)
    loader.threads.stop()


@pytest_twisted.ensureDeferred
async def test_a_file_is_imported_if_its_text_names_a_queue_or_once_a_run_needs_it(folder):
    folder.add("queued", "queue='mail'")
    folder.add("shared", "**COMMON")
    folder.add("isolated", "isolation='process', pass_env=['KEY']")

    names = await folder.names(needed=())
    assert (folder.imports, names.loading, names.specs["shared"].is_complete) == (["queued"], False, False)
    names = await folder.names(needed=("shared", "unknown"))
    assert (folder.imports, names.specs["shared"].priority) == (["queued", "shared"], 1)


@pytest.mark.parametrize(("needed", "queue"), [((), ""), (None, "mail")])
@pytest_twisted.ensureDeferred
async def test_only_an_older_scheduler_waits_for_a_slow_import(folder, monkeypatch, needed, queue):
    """It would take an incomplete spec for one without options."""
    monkeypatch.setattr(listing, "IMPORT_WAIT", 0)
    folder.add("queued", "queue='mail'", "time.sleep(0.3)")
    names = await folder.names(needed)
    assert (names.specs["queued"].queue, names.loading) == (queue, not queue)
    assert (await folder.names(None)).specs["queued"].queue == "mail"


def test_an_import_that_hangs_is_not_repeated_and_holds_up_no_other(folder):
    gate = folder.path / "gate"
    folder.add("hanging", "**COMMON", f"while not pathlib.Path({str(gate)!r}).exists(): time.sleep(0.01)")
    folder.add("other", "**COMMON")
    operators = folder.folder.operators()
    with ThreadPoolExecutor(2) as threads:
        try:
            stuck = threads.submit(folder.folder.complete, ["hanging", "other"])
            while not (folder.imports or stuck.done()):
                sleep(0.01)
            threads.submit(folder.folder.complete, ["hanging", "other"]).result(10)
            specs = folder.folder.specs(operators)
        finally:
            gate.touch()
    assert specs["other"].is_complete
    assert "hanging.py takes too long to import" in specs["hanging"].problem
    assert folder.folder.specs(operators)["hanging"].is_complete


@pytest_twisted.ensureDeferred
async def test_a_suspect_file_is_tried_in_another_process_first(folder):
    folder.add("crashing", "**COMMON", f"import os; os.getpid() == {os.getpid()} or os._exit(3)")
    folder.add("innocent", "**COMMON")
    both = ("crashing", "innocent")
    specs = (await folder.names(both, suspect=both)).specs
    assert (specs["innocent"].is_complete, specs["crashing"].is_complete) == (True, False)
    assert "ended its process" in specs["crashing"].problem


@pytest_twisted.ensureDeferred
async def test_an_import_that_has_outlasted_one_list_shows_in_the_next(folder, monkeypatch):
    monkeypatch.setattr(listing, "IMPORT_WAIT", 0)
    gate = folder.path / "gate"
    folder.add("slow", "**COMMON", f"while not pathlib.Path({str(gate)!r}).exists(): time.sleep(0.01)")
    try:
        assert (await folder.names(needed=("slow",))).loading
    finally:
        gate.touch()
    await folder.names(None)  # it waits for the import
    names = await folder.names(needed=("slow",))
    assert (names.loading, names.specs["slow"].priority) == (False, 1)
