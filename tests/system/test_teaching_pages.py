"""The tutorial, the concepts and the guides for frameworks work as printed."""

import json
import os
import signal

import pytest

import dida
from dida.testing import local_client
from tests.support.apps import write
from tests.support.readers import Reader, all_blocks
from tests.test_docs import Place, alike, blocks, commands_of
from tools.doc_tables import DOCS, README
from tools.harness.nodes import ROOT
from tools.harness.secured import SECURED

TUTORIAL = DOCS / "guide" / "tutorial.md"


@pytest.mark.skipif(SECURED, reason="the tutorial runs without TLS")
def test_the_tutorial(tmp_path):
    """Which worker is killed, and its process id, are for the reader to find out."""
    first, *rest = all_blocks(TUTORIAL)
    installed = os.environ.get("TESTS_INSTALLATION")
    variables = {"PATH": f"{installed}/bin:/usr/bin:/bin", "PYTHONPATH": ""} if installed else {}
    with Reader(Place(tmp_path, forking=not installed, variables=variables)) as reader:
        reader.follow(first)
        reader.enter("teashop")
        for block in rest:
            command, shown = commands_of(block.text)
            if command == "dida workers":
                header, *rows = reader.place.shell(command).splitlines()
                assert alike(shown.splitlines()[0], header)
                (busy,) = (row.split()[0] for row in rows if row.split()[1] == "1")
            elif "dida shell" in command:
                status = reader.place.shell(command.replace("w2", busy)).strip()
                assert alike(shown.replace("4002", "…"), status)
            elif command.startswith("kill -9"):
                os.kill(json.loads(status.removeprefix("ok "))["pid"], signal.SIGKILL)
            else:
                reader.follow(block)


def test_the_flow_in_the_readme_is_that_of_the_tutorial():
    assert blocks(README, "# DIDA")[0].text in TUTORIAL.read_text()


@pytest.mark.parametrize("way", ["Django", "Celery"])
def test_the_settings_in_the_readme_are_those_of_the_guides(way):
    assert blocks(README, f"### {way}")[0].text in (DOCS / "howto" / f"{way.lower()}.md").read_text()


def test_the_flow_patterns():
    """The page has an example of every call of a flow, and all of them work."""
    code = [block.text for block in all_blocks(DOCS / "reference" / "workflows.md") if block.language == "python"]
    with local_client() as d:
        names = {"d": d, "__name__": __name__}
        for text in code:
            exec(text, names)
    assert [name for name in vars(dida.Flow) if name[0] != "_" and f"flow.{name}" not in "".join(code)] == []


def test_the_large_values(tmp_path):
    (film := tmp_path / "film").write_bytes(b"")
    with local_client() as d:
        names = {"__name__": __name__}
        for block in all_blocks(DOCS / "reference" / "large-values.md"):
            exec(block.text if block.language == "python" else "", names)
        assert d.call(names["book"], 2) == 40_000_000
        assert names["upload"](d, str(film)).startswith("e3b0c442")
        for image in (b"old", b"new"):
            d.call(names["set_avatar"], "ada", image)
        assert d.state.get("avatar/ada", dida.Blob).open().read() == b"new"


def test_the_concepts():
    with local_client() as d:
        names = {"d": d, "__name__": __name__}
        for block in all_blocks(DOCS / "guide" / "concepts.md"):
            exec(block.text, names)
        assert names["later"].value() == 4


@pytest.mark.parametrize(
    ("page", "example"), [("django.md", "django_polls"), ("celery.md", "celery_shop"), ("fastapi.md", "fastapi_shop")]
)
def test_a_guide_quotes_its_example(page, example):
    """tests/system/test_framework_examples.py runs the examples."""
    folder = ROOT / "examples" / example
    quoted = [each for each in all_blocks(DOCS / "howto" / page) if each.name or each.language == "console"]
    assert len(quoted) > 5
    for block in quoted:
        assert block.text in (folder / (block.name or "README.md")).read_text()


def test_the_move_from_celery(tmp_path):
    place, found = Place(tmp_path), all_blocks(DOCS / "reference" / "celery.md")
    for block in found:
        place.run(block)
    (submit,) = (each.text for each in found if each.text.startswith("run = d."))
    script = (
        "from dida.testing import local_client\nfrom crawler.flows import *\nd = local_client()\n"
        f"{submit}print(d.call(measure_site, ['a', 'bc']))"
    )
    write(tmp_path, {"crawler/web.py": "def download(url): return url", "script.py": script})
    assert place.shell("dida check dida.toml; python script.py").split() == ["dida.toml:", "ok", "19", "3"]
