"""Run options for Celery's tasks."""

import dida

TENANT = dida.task_options(queue_key="ada", tags={"customer": "7"})


def options(d):
    """Return the key and the customer of each run, oldest first."""
    return [(job.queue_key, job.option("tags").get("customer")) for job in d.system.durable.ledger.jobs.all.values()]
