"""The Django settings of a project with SQL steps."""

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["django_tasks", "dida.sql.django"]
TASKS = {"default": {"BACKEND": "dida.django.Backend"}}
"""
