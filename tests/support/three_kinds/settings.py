SECRET_KEY = "for tests"
USE_TZ = True
INSTALLED_APPS = ["django_tasks"]
TASKS = {"default": {"BACKEND": "dida.django.Backend", "QUEUES": ["default", "mail"]}}
