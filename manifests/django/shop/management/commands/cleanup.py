"""The cron job: removes uploads after 30 days."""

from datetime import timedelta

from django.core.management.base import BaseCommand
from django.utils import timezone

from ...models import Upload


class Command(BaseCommand):  # type: ignore[misc]
    def handle(self, *args: object, **options: object) -> None:
        old = list(Upload.objects.filter(created__lt=timezone.now() - timedelta(days=30)))
        for upload in old:
            upload.file.delete(save=False)
            upload.delete()
        self.stdout.write(f"removed {len(old)} uploads")
