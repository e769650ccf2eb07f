import os

import django

SECRET_KEY = os.environ.get("SECRET_KEY", "for development only")
DEBUG = True
ROOT_URLCONF = "mysite.urls"
WSGI_APPLICATION = "mysite.wsgi.application"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"

INSTALLED_APPS = ["polls.apps.PollsConfig"]
if django.VERSION < (6, 0):
    INSTALLED_APPS.append("django_tasks")

if "PGHOST" in os.environ:  # PostgreSQL's driver reads PGHOST, PGPORT, PGUSER and PGPASSWORD itself
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": os.environ.get("PGDATABASE", "polls"),
            "CONN_MAX_AGE": 600,
        }
    }
else:  # in the working directory, because BASE_DIR is another directory in each deployment
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": "db.sqlite3",
            "OPTIONS": {"transaction_mode": "IMMEDIATE"},
        }
    }

TASKS = {"default": {"BACKEND": "dida.django.Backend"}}
