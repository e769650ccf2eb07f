"""DIDA as the broker, the workers and the result backend of a Celery application.

    broker_url = "dida://"
    broker_transport = "dida.celery:Transport"
    result_backend = "dida://"

docs/guide/celery.md is the guide.

Read `transport` first.
"""

from dida.celery.transport import Transport

__all__ = ["Transport"]
