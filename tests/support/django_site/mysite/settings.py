import json
import os

import django

SECRET_KEY = "not secret"
DEBUG = True
INSTALLED_APPS = ["shop", "blog", *["django_tasks"] * (django.VERSION < (6,))]
DATABASES = json.loads(os.environ["DATABASES"])
DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TASKS = {"default": {"BACKEND": "dida.django.Backend", "QUEUES": ["default", "mail", "ordered"]}}
