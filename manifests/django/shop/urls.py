"""The pages. Anybody may upload here; a real site asks who it is."""

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Upload


def index(request: HttpRequest) -> HttpResponse:
    measured = Upload.objects.exclude(size=None).count()
    text = f"{settings.GREETING} from version {settings.VERSION}; measured uploads: {measured}\n"
    return HttpResponse(text, content_type="text/plain")


def upload(request: HttpRequest) -> HttpResponse:
    saved = Upload.objects.create(file=request.FILES["file"])
    return HttpResponse(saved.file.url, content_type="text/plain")


def health(request: HttpRequest) -> HttpResponse:
    return HttpResponse("ok")


urlpatterns = [path("", index), path("upload", require_POST(upload)), path("health", health)]
