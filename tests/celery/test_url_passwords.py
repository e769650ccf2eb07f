"""A password that was left in a URL, as after replacing `redis://` by `dida://`, appears in no message."""

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured

import dida
from dida.celery.client import destination_of
from dida.errors import UserError

URLS = [
    "ada:hunter2@localhost:2000",
    ":hunter2@localhost:2000/0",
    "ada:hunter2,hunter2@a,b,c",
    "ada:hunter2/@hunter2@localhost:99999",
    "localhost:2000?password=hunter2",
]


@pytest.mark.parametrize("url", URLS)
def test_the_refusal_of_a_url_leaves_out_its_password(url):
    with pytest.raises(ImproperlyConfigured, match="broker_url: invalid URL") as refusal:
        destination_of(f"dida://{url}", None, "broker_url")
    assert "hunter2" not in str(refusal.value)
    assert "DIDA_TOKEN" in str(refusal.value)
    with pytest.raises(UserError) as refusal:
        dida.connect(url)
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize("url", URLS)
def test_celery_shows_the_backend_without_the_password(url):
    with Celery(backend=f"dida://{url}", set_as_current=False) as app:
        assert "hunter2" not in app.backend.as_uri()
