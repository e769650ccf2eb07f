"""The code whose runs are in the data of format 7."""

from celery import Celery

import dida

app = Celery("app7", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", result_expires=None, worker_concurrency=1)


@app.task
def length(text):
    return len(text)


@dida.operator
def shout(word: str) -> str:
    return word.upper()


@dida.flow
async def chorus(flow: dida.Flow) -> str:
    return " ".join(await flow.map(shout, ["do", "re", "mi"]))
