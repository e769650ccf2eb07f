"""The settings with which an application moves to DIDA."""

from types import SimpleNamespace

import pytest
from celery import Celery

from dida.celery import checks, client


@pytest.mark.parametrize(
    ("settings", "namespace", "name"),
    [
        ({"timezone": "UTC"}, None, "broker_transport"),
        ({"CELERY_TIMEZONE": "UTC"}, None, "BROKER_TRANSPORT"),
        ({"CELERY_TIMEZONE": "UTC"}, "CELERY", "CELERY_BROKER_TRANSPORT"),
    ],
)
@pytest.mark.parametrize("is_imported", [False, True])
def test_the_advice_names_a_setting_that_works(monkeypatch, settings, namespace, name, is_imported):
    def configured(more):
        app = Celery(broker="dida://", set_as_current=False)
        app.config_from_object(settings | more, namespace=namespace)
        return app.conf

    monkeypatch.setattr(checks, "is_transport_imported", lambda: is_imported)
    advice = [f'tasks are not sent to DIDA: set {name} = "{client.TRANSPORT}"']
    assert list(checks._connection(configured({}))) == ([] if is_imported else advice)
    assert list(checks._connection(configured({name: client.TRANSPORT}))) == []


@pytest.mark.parametrize(
    ("named", "leader", "urls", "warns"),
    [([], 1, ("broker:1",), False), (["other:1"], 1, ("broker:1",), False), (["other:1"], 2, (), True)],
)
def test_a_bare_backend_inherits_what_it_does_not_set(monkeypatch, caplog, named, leader, urls, warns):
    app = Celery(broker="dida://broker:1", set_as_current=False)
    app.conf.update(broker_transport=client.TRANSPORT, broker_transport_options={"token": "of the broker"})
    app.conf.result_backend_transport_options = {"timeout": 4}
    monkeypatch.setattr(client, "locate", lambda *args, **options: SimpleNamespace(urls=named))
    monkeypatch.setattr(client, "_leader_of", lambda destination: (1,) if destination.url else (leader,))
    found = client.results_of(app, "dida://")
    assert (found.url, found.timeout, bool(found.token)) == (urls, 4, bool(urls))
    assert ("not the broker's" in caplog.text) == warns


def test_an_outage_does_not_move_the_results_from_the_named_system_to_the_brokers(monkeypatch, caplog):
    app = Celery(broker="dida://broker:1", set_as_current=False)
    app.conf.update(broker_transport=client.TRANSPORT, result_backend_transport_options={"timeout": 4})
    monkeypatch.setattr(client, "locate", lambda *args, **options: SimpleNamespace(urls=["other:1"]))
    monkeypatch.setattr(client, "_leader_of", lambda destination: None)
    assert client.results_of(app, "dida://").url == ()
    assert "not the broker's" not in caplog.text
