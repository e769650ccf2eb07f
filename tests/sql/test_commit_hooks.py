"""`dida check` warns of tasks that are sent from commit hooks, where the outbox cannot protect them."""

import ast

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.worker.runner.code.commit_hooks import commit_hook_warnings, sending_hooks
from tests.sql.support.step_hosts import SETTINGS
from tests.support.apps import write


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("transaction.on_commit(lambda: mail.delay(1))", [1]),
        ("on_commit(partial(tasks.mail.delay, 1), robust=True)", [1]),
        ("transaction.on_commit(func=mail.s(1).delay)", [1]),
        ("def send(): mail.delay()\ntransaction.on_commit(send)", [2]),
        ("@transaction.on_commit\ndef send(): mail.delay()", [2]),
        ("transaction.on_commit(cache.clear); mail.delay()", []),
        ("transaction.on_commit(lambda: sleep(settings.delay))", []),
        ("mail.delay_on_commit(1)", []),
    ],
)
def test_the_usual_forms_of_a_hook_are_found(source, lines):
    assert sending_hooks(ast.parse(source), {"delay"}) == lines


def test_an_import_root_that_does_not_exist_is_skipped(tmp_path):
    write(tmp_path, {"src/views.py": "on_commit(mail.delay)"})
    (warning,) = commit_hook_warnings(str(tmp_path), ["plugins", "src"], {"delay"})
    assert warning.startswith("src/views.py line 1:")


@pytest.mark.system
@pytest.mark.parametrize(("orm", "backend"), [("django", "sqlite")])
@pytest.mark.parametrize(
    ("setting", "line"),
    [
        ("CELERY_BROKER_TRANSPORT_OPTIONS = {'outbox': 'default'}", 1),
        ("TASKS['default']['OPTIONS'] = {'outbox': 'default'}", 2),
    ],
)
def test_only_the_hooks_of_a_framework_with_an_outbox_are_reported(site, tmp_path, setting, line):
    files = {
        "dida.toml": '[app]\ndjango = "settings"\ncelery = "jobs:app"\n',
        "settings.py": f"{SETTINGS}DATABASES = {{'default': {site.django_database!r}}}\n{setting}",
        "jobs.py": "import celery\napp = celery.Celery(config_source='settings', namespace='CELERY')",
        "shop/views.py": "on_commit(lambda: mail.delay())\non_commit(lambda: index.enqueue())",
        "shop/broken.py": "on_commit(",
    }
    done = CliRunner().invoke(main, ["check", str(write(tmp_path, files) / "dida.toml")])
    assert done.exit_code == 0, done.output
    (warning,) = [each for each in done.output.splitlines() if "on_commit" in each]
    assert warning.startswith(f"dida: warning: shop/views.py line {line}: the outbox does not protect")
