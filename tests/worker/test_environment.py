"""The environment variables of isolated operators."""

import pytest
import pytest_twisted

from dida.worker.hosts.environment import environment
from tests.support.fakes import until
from tests.worker.support.forks import ISOLATED, forks  # noqa: F401
from tests.worker.support.node import no_pipes

ORDINARY = {"MONKEY", "TURKEY_SIZE", "CHAOSMONKEY", "VALKEY_HOST", "SECRETARY", "KEYBOARD", "COMPASSWIDTH", "hotkey"}
SECRET = {"PGPASSWORD", "APIKEY", "STRIPEKEY", "MONKEY_KEY", "SNAPSHOTKEY", "INTERCOMPASSWORD", "CLIENTSECRET"}


def test_ordinary_words_are_not_secrets(monkeypatch):
    """Only names that suggest a secret are filtered."""
    for name in ORDINARY | SECRET:
        monkeypatch.setenv(name, "x")
    assert environment().keys() & (ORDINARY | SECRET) == ORDINARY


@pytest.mark.parametrize(
    ("listed", "expected"),
    [(["APIKEY", "UNSET"], "got APIKEY."), (["*"], "got APIKEY PGPASSWORD."), ("APIKEY", "give it a list")],
)
@pytest.mark.system
@pytest_twisted.ensureDeferred
async def test_pass_env(forks, monkeypatch, listed, expected):  # noqa: F811
    """An operator gets the secrets that it lists, but never DIDA's own variables."""
    for name in ("APIKEY", "PGPASSWORD", "DIDA_KEY"):
        monkeypatch.setenv(name, "marked")
    body = "import os; return 'got %s.' % ' '.join(sorted(n for n, v in os.environ.items() if v == 'marked'))"
    forks.operator(body, ISOLATED.replace("    isolation", f"    pass_env = {listed!r}\n    isolation"))
    assert expected in str(await forks.outcome(forks.request("Op@w1", left=60.0)))
    await until(no_pipes)
