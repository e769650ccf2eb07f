broker_url = "dida://"
broker_transport = "dida.celery:Transport"
result_backend = "dida://"

task_routes = {"shop.tasks.send_receipt": {"queue": "mail"}}
