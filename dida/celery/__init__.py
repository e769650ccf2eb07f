"""DIDA as the broker, the workers and the result backend of a Celery application.

    broker_url = "dida://"
    broker_transport = "dida.celery:Transport"
    result_backend = "dida://"

docs/guide/celery.md is the guide.

Read `transport` first.
"""

from kombu.transport import TRANSPORT_ALIASES

from dida.celery.client import TRANSPORT
from dida.celery.transport import Transport

__all__ = ["Transport"]

# `celery report` looks for the transport by the URL's scheme alone, when it masks the settings.
TRANSPORT_ALIASES.setdefault("dida", TRANSPORT)
