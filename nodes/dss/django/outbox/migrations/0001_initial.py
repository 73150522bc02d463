"""Creates the outbox's table."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc] # Django has no types
    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("seq", models.BigAutoField(primary_key=True, serialize=False)),
                ("id", models.CharField(max_length=32)),
                ("queue", models.CharField(max_length=256)),
                ("state", models.CharField(max_length=16)),
                ("created_ms", models.BigIntegerField()),
                ("due_ms", models.BigIntegerField()),
                ("keep_ms", models.BigIntegerField()),
                ("message_id", models.CharField(max_length=32, null=True)),
                ("error", models.CharField(max_length=1000, null=True)),
                ("message", models.BinaryField(null=True)),
            ],
            options={
                "db_table": "dss_outbox",
                "default_permissions": (),
                "indexes": [models.Index(fields=["state", "due_ms", "seq"], name="dss_outbox_due")],
                "constraints": [models.UniqueConstraint(fields=["id"], name="dss_outbox_id")],
            },
        ),
    )
