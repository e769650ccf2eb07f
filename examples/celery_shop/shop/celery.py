from celery import Celery

app = Celery("shop", include=["shop.tasks", "shop.flows"])
app.config_from_object("shop.settings")
