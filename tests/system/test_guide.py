"""The guide works as printed."""

import os
import re
import runpy
import signal

import pytest

import dida
from dida.testing import local_client
from tests.support.apps import write
from tests.support.manual import Place, alike, blocks, commands_of
from tests.support.readers import Reader, all_blocks
from tools.harness.nodes import ROOT
from tools.harness.secured import SECURED
from tools.manual.tables import DOCS, README

GUIDE = DOCS / "guide"
TUTORIAL = GUIDE / "tutorial.md"
FLASK = GUIDE / "fastapi-and-flask.md"


def follow(reader, page):
    """Follow a page in its project. Python without a file's name is typed at a prompt that has the page's modules."""
    prompt = "import dida\nd = dida.connect()\n"
    for block in all_blocks(page):
        if block.name.startswith("operators/"):
            prompt += f"from {block.name.removesuffix('.py').replace('/', '.')} import *\n"
        if block.language == "python" and not block.name:
            prompt += "".join(re.findall(r"^from .*\n", block.text, re.MULTILINE))
            write(reader.place.folder, {".typed.py": prompt + block.text})
            reader.place.shell("python .typed.py")
        elif block.name.startswith(("bank/", "settings.py")):
            continue  # these belong to a Django project, which has a test of its own
        elif block.language == "toml" and page.stem in ("queues", "apis"):
            with (reader.place.folder / "dida.toml").open("a") as settings:
                settings.write(f"\n{block.text}")
        else:
            reader.follow(block)


@pytest.mark.skipif(SECURED, reason="the guide runs without TLS")
@pytest.mark.parametrize(
    "pages",
    [
        "install retries queues batches",
        "workflows state testing",
        "failures troubleshooting operations sql",
        "bad-deploy",
        "apis",
    ],
)
def test_the_pages_of_the_first_project(pages, tmp_path):
    with Reader(Place(tmp_path)) as reader:
        start = blocks(GUIDE / "install.md", "## Start a project")[0]
        reader.follow(start)
        reader.enter("hello")
        for name in pages.split():
            page = tmp_path / f"{name}.md"
            page.write_text((GUIDE / page.name).read_text().replace(start.text, "\n"))
            follow(reader, page)


BANK = {
    "bank/models.py": """
        from django.db import models

        class Account(models.Model):
            balance = models.IntegerField(default=0)

        class Deposit(models.Model):
            account = models.ForeignKey(Account, models.CASCADE)
            cents = models.IntegerField()
        """,
    "bank/__init__.py": """
        from celery import Celery

        app = Celery("bank", broker="dida://", broker_transport="dida.celery:Transport")
        app.config_from_object("django.conf:settings", namespace="CELERY")
        """,
    "dida.toml": '[app]\ndjango = "settings"\ncelery = "bank:app"\n',
    "script.py": """
        import django
        from django.core.management import call_command
        from django.db import transaction
        from dida.testing import local_client

        django.setup()
        call_command("migrate", run_syncdb=True, verbosity=0)
        from bank.models import Account
        from bank.tasks import deposit

        with local_client():
            account = Account.objects.create()
            deposit(account.pk, 5)
            with transaction.atomic():
                deposit(account.pk, 100)
                transaction.set_rollback(True)
        print(Account.objects.get().balance)
        """,
}
BANK_SETTINGS = """
INSTALLED_APPS = ["bank"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
"""


def test_the_deposit_is_credited_only_if_it_commits(tmp_path):
    quoted = {block.name: block.text for block in all_blocks(GUIDE / "sql.md")}
    write(
        tmp_path,
        BANK | {"bank/tasks.py": quoted["bank/tasks.py"], "settings.py": BANK_SETTINGS + quoted["settings.py"]},
    )
    assert Place(tmp_path).shell("DJANGO_SETTINGS_MODULE=settings python script.py") == "5\n"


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
                table = [dict(zip(header.split(), row.split(), strict=False)) for row in rows]
                (busy,) = (row for row in table if row["active"] == "1")
            elif command.startswith("kill -9"):
                os.kill(int(busy["pid"]), signal.SIGKILL)
            else:
                reader.follow(block)


def test_the_flow_in_the_readme_is_that_of_the_tutorial():
    assert blocks(README, "# DIDA")[1].text in TUTORIAL.read_text()


def test_the_examples_of_workflows():
    """The manual has an example of every call of a flow, and those of the reference work."""
    found = blocks(DOCS / "reference" / "workflows.md", "## More examples")
    code = [block.text for block in found if block.language == "python"]
    with local_client() as d:
        names = {"d": d, "__name__": __name__}
        for text in code:
            exec(text, names)
    shown = "".join(code) + (GUIDE / "workflows.md").read_text()
    assert [name for name in vars(dida.Flow) if name[0] != "_" and f"flow.{name}" not in shown] == []


def test_the_large_values():
    with local_client() as d:
        names = {"__name__": __name__}
        for block in all_blocks(DOCS / "reference" / "large-values.md"):
            exec(block.text if block.language == "python" else "", names)
        assert d.call(names["book"], 2) == 40_000_000
        for image in (b"old", b"new"):
            d.call(names["set_avatar"], "ada", image)
        assert d.state.get("avatar/ada", dida.Blob).open().read() == b"new"


def test_the_concepts():
    with local_client() as d:
        names = {"d": d, "__name__": __name__}
        for block in all_blocks(GUIDE / "concepts.md"):
            exec(block.text, names)
        assert names["later"].value() == 4


@pytest.mark.parametrize(
    ("page", "example"),
    [("django.md", "django_polls"), ("celery.md", "celery_shop"), ("fastapi-and-flask.md", "fastapi_shop")],
)
def test_a_guide_quotes_its_example(page, example):
    """tests/system/test_framework_examples.py runs the examples."""
    folder = ROOT / "examples" / example
    flask = blocks(FLASK, "## Flask")  # it stands alone
    shown = [each for each in all_blocks(GUIDE / page) if each not in flask]
    quoted = [each for each in shown if each.name or each.language == "console"]
    assert len(quoted) > 5
    for block in quoted:
        assert block.text in (folder / (block.name or "README.md")).read_text()


def test_the_flask_application(dida_client, tmp_path):
    write(tmp_path, {"app.py": blocks(FLASK, "## Flask")[0].text})
    http = runpy.run_path(str(tmp_path / "app.py"))["app"].test_client()
    id = http.post("/reports/2026").json["id"]
    assert http.get(f"/runs/{id}").json == {"phase": "done", "report": "Report for 2026"}
    assert http.get("/runs/nothing").status_code == 404


CRAWLER = {
    "dida.toml": """\
data = "data"

[app]
modules = ["crawler"]

[queues.downloads]
rate = "10/s"
""",
    "crawler/web.py": "def download(url): return url",
    "crawler/tasks.py": """\
import dida
from .web import download

@dida.task(retry_on=ConnectionError, retries=5, backoff=1, timeout=120)
def measure(url: str) -> int:
    return len(download(url))
""",
    "crawler/flows.py": """\
import dida
from .tasks import measure

@dida.flow
async def measure_site(flow: dida.Flow, urls: list[str]) -> int:
    sizes = await flow.options(queue="downloads").map(measure, urls)
    return sum(sizes)
""",
    "script.py": """\
from dida.testing import local_client
from crawler.flows import measure, measure_site

with local_client() as d:
    run = measure.options(delay=60, queue="downloads").enqueue("https://example.com")
    print(run.value())
    print(d.call(measure_site, ["a", "bc"]))
""",
}


def test_the_move_from_celery(tmp_path):
    """The counterparts of retries, a countdown and a chord in docs/reference/celery.md work."""
    place = Place(tmp_path)
    write(tmp_path, CRAWLER)
    assert place.shell("dida check dida.toml; python script.py").split() == ["dida.toml:", "ok", "19", "3"]
