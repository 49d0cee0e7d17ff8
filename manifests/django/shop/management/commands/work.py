"""The worker: measures new uploads until it is stopped."""

import signal
import threading

from django.core.management.base import BaseCommand

from ...models import Upload


class Command(BaseCommand):  # type: ignore[misc]
    def handle(self, *args: object, **options: object) -> None:
        stop = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: stop.set())
        while not stop.wait(1):
            for upload in Upload.objects.filter(size=None):
                upload.size = upload.file.size
                upload.save()
