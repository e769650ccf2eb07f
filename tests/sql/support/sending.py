"""A task to send through the outbox, and the rows that are unsent."""

import dida
from dida.sql.envelope import Envelope


@dida.operator
def length(text: str) -> int:
    return len(text)


def unsent(db):
    rows = db.rows("SELECT request FROM dida_outbox WHERE sent_at IS NULL ORDER BY id")
    return [Envelope.decode(text) for (text,) in rows]
