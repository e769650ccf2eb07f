"""Creates the outbox and receipts tables."""

from django.db import migrations, models

from dida.sql.django.fields import KeyField, LongTextField


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True

    operations = [
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("request_key", KeyField(max_length=255)),
                ("run_id", KeyField(max_length=255)),
                ("operator", LongTextField()),
                ("request", LongTextField()),
                ("created_at", models.FloatField()),
                ("start_at", models.FloatField(null=True)),
                ("sent_at", models.FloatField(null=True)),
                ("error", LongTextField(null=True)),
                ("attempts", models.IntegerField()),
                ("retry_at", models.FloatField(db_default=0.0)),
            ],
            options={
                "db_table": "dida_outbox",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["sent_at", "retry_at", "id"], name="dida_outbox_sent"),
                    models.Index(fields=["run_id"], name="dida_outbox_run"),
                ],
            },
        ),
        migrations.CreateModel(
            name="Receipt",
            fields=[
                ("step_key", KeyField(max_length=255, primary_key=True, serialize=False)),
                ("run_id", KeyField(max_length=255, null=True)),
                ("digest", KeyField(max_length=255, null=True)),
                ("result", LongTextField(null=True)),
                ("fence", LongTextField(null=True)),
                ("created_at", models.FloatField(null=True)),
                ("expires_at", models.FloatField(null=True)),
            ],
            options={
                "db_table": "dida_receipts",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["created_at"], name="dida_receipts_created"),
                ],
            },
        ),
    ]
