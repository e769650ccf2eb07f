"""Ordinary Celery tasks, which know nothing of DIDA."""

from celery import chord
from celery.utils.log import get_task_logger

from shop.celery import app

PRICES = {"tea": 4, "cup": 9}

logger = get_task_logger(__name__)


@app.task
def price(item):
    return PRICES[item]


@app.task(bind=True, max_retries=3)
def charge(self, prices):
    """Charge the total. The bank is always busy at first, so that there is a retry to look at."""
    if not self.request.retries:
        raise self.retry(countdown=1)
    return sum(prices)


@app.task
def send_receipt(total):
    logger.info("Sending a receipt for %d euros", total)
    return f"paid {total}"


def place_order(items):
    return chord([price.s(item) for item in items], charge.s() | send_receipt.s()).delay()
