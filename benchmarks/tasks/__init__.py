"""The rows for native, Celery and SQL tasks."""
