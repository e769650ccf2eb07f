"""A Django project with a backend for each way to enqueue. The environment names PostgreSQL and DIDA."""

SECRET_KEY = "bench"
INSTALLED_APPS = ["django_tasks", "dida.sql.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None}}
TASKS = {
    "default": {"BACKEND": "dida.django.Backend", "OPTIONS": {"enqueue_on_commit": True}},
    "outbox": {"BACKEND": "dida.django.Backend", "OPTIONS": {"outbox": "default"}},
}
