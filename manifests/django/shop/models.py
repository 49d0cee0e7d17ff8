"""The one table."""

from django.db import models


class Upload(models.Model):  # type: ignore[misc]
    file = models.FileField()
    created = models.DateTimeField(auto_now_add=True)
    size = models.BigIntegerField(null=True)
