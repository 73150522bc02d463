"""A one-file Django site for gunicorn, with the settings that docs/guides/django.md shows."""

import os
import re
from pathlib import Path

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

manual = (Path(__file__).parents[3] / "docs/guides/django.md").read_text()
documented = {}
for example in re.findall(r"```python.*?\n(.*?)```", manual.split("## Sessions")[0], re.DOTALL):
    exec(example, {}, documented)
documented["CACHES"]["default"]["LOCATION"] = os.environ["DSS_ENDPOINTS"]
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    **documented,
)


def log_in(request, user):
    request.session["user"] = user
    cache.add(f"visits/{user}", 0, None)
    return JsonResponse({})


def visit(request):
    user = request.session.get("user")
    try:
        visits = cache.incr(f"visits/{user}")
    except ValueError:
        visits = None
    return JsonResponse({"user": user, "visits": visits})


urlpatterns = [path("log-in/<user>", log_in), path("visit", visit)]
application = get_wsgi_application()
