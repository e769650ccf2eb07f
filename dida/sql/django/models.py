"""The outbox and receipts tables as Django models, for migrations and test databases.

DIDA's queries use plain SQL, and bypass routers.
"""

from django.db import models

from dida.sql.django.fields import KeyField, LongTextField
from dida.sql.schema import MAX_KEY_LENGTH, OUTBOX, RECEIPTS


class OutboxRow(models.Model):  # type: ignore[misc]
    """A request that is sent to DIDA once its transaction has committed."""

    id = models.BigAutoField(primary_key=True)
    request_key = KeyField(max_length=MAX_KEY_LENGTH)
    run_id = KeyField(max_length=MAX_KEY_LENGTH)
    operator = LongTextField()
    request = LongTextField()
    created_at = models.FloatField()
    start_at = models.FloatField(null=True)
    sent_at = models.FloatField(null=True)
    error = LongTextField(null=True)
    attempts = models.IntegerField()
    retry_at = models.FloatField(db_default=0.0)

    class Meta:
        db_table = OUTBOX
        default_permissions = ()
        indexes = [
            models.Index(fields=["sent_at", "retry_at", "id"], name="dida_outbox_sent"),
            models.Index(fields=["run_id"], name="dida_outbox_run"),
        ]


class Receipt(models.Model):  # type: ignore[misc]
    """The stored result of a task whose SQL has committed.

    A row without a result instead blocks the task's earlier attempts from committing. The table also holds the outbox's
    owner, the database's identity and the relays' lease.
    """

    step_key = KeyField(max_length=MAX_KEY_LENGTH, primary_key=True)
    run_id = KeyField(max_length=MAX_KEY_LENGTH, null=True)
    digest = KeyField(max_length=MAX_KEY_LENGTH, null=True)
    result = LongTextField(null=True)
    fence = LongTextField(null=True)
    created_at = models.FloatField(null=True)
    expires_at = models.FloatField(null=True)

    class Meta:
        db_table = RECEIPTS
        default_permissions = ()
        indexes = [
            models.Index(fields=["created_at"], name="dida_receipts_created"),
        ]
