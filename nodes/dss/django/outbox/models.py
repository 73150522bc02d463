"""The outbox's table, for migrations. It is the same as that of `dss.sqlalchemy`."""

from django.db import models

from dss.django.outbox.outbox import TABLE


class OutboxRow(models.Model):  # type: ignore[misc] # Django has no types
    seq = models.BigAutoField(primary_key=True)
    id = models.CharField(max_length=32)
    queue = models.CharField(max_length=256)
    state = models.CharField(max_length=16)
    created_ms = models.BigIntegerField()
    due_ms = models.BigIntegerField()
    keep_ms = models.BigIntegerField()
    message_id = models.CharField(max_length=32, null=True)
    error = models.CharField(max_length=1000, null=True)
    message = models.BinaryField(null=True)

    class Meta:
        db_table = TABLE
        default_permissions = ()
        indexes = (models.Index(fields=["state", "due_ms", "seq"], name="dss_outbox_due"),)
        constraints = (models.UniqueConstraint(fields=["id"], name="dss_outbox_id"),)
