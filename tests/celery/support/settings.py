"""Builds a Celery application with given settings."""

from celery import Celery


def application(task=None, **settings):
    app = Celery("shop", set_as_current=False, fixups=[])
    app.conf.update({"broker_url": "dida://", "broker_transport": "dida.celery:Transport", **settings})

    @app.task(name="shop.echo", shared=False, lazy=False, **task or {})
    def echo(value):
        return value

    return app
