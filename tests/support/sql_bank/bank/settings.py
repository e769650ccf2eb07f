"""Without BANK_PROTECTED, the bank uses commit hooks and plain transactions in place of the outbox and SQL steps."""

import os

PROTECTED = bool(os.environ["BANK_PROTECTED"])
SCHEDULERS = os.environ["BANK_SCHEDULERS"].split(",")

SECRET_KEY = "test"
INSTALLED_APPS = ["django_tasks", "dida.sql.django", "bank"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
# The PG variables of the environment name the server.
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None}}

_sending = {"outbox": "default"} if PROTECTED else {"enqueue_on_commit": True}
TASKS = {"default": {"BACKEND": "dida.django.Backend", "OPTIONS": {"url": SCHEDULERS, **_sending}}}

CELERY_BROKER_URL = f"dida://{','.join(SCHEDULERS)}"
CELERY_BROKER_TRANSPORT = "dida.celery:Transport"
CELERY_BROKER_TRANSPORT_OPTIONS = _sending if PROTECTED else {}
# An SQL step implies these two.
CELERY_TASK_ACKS_LATE = CELERY_TASK_REJECT_ON_WORKER_LOST = not PROTECTED
