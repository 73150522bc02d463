"""A Django site that connects to DSS when it is imported, as in docs/guides/client.md."""

import os
import queue
import time
from contextlib import suppress

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import JsonResponse
from django.urls import path

from dss.client import LockLost, sync

NAME = os.environ["SITE_NAME"]
settings.configure(
    SECRET_KEY=NAME,
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHES={"default": {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": NAME}},
)
client = sync.connect(name="site")
mails = client.queue(NAME)
mails.create()
at_import = client.lock(f"{NAME}/import", ttl=600, wait=30)
held_at_import = at_import.acquire()


def query():
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT 1")
        return cursor.fetchone()[0]


def count(request):
    with client.lock(NAME, wait=50):
        number = cache.get("count", 0) + 1
        cache.set("count", number)
    return JsonResponse({"count": number, "query": query()})


def compute(request):
    """Hold a lock for longer than its TTL without yielding to other greenlets."""
    with client.lock(NAME, ttl=3) as held:
        end_s = time.monotonic() + 4
        while time.monotonic() < end_s:
            pass
        return JsonResponse({"is_safe": held.is_safe})


def lose(request):
    """Lose a lock by ending its session, and run a database query in the `on_lost` callback."""
    results = queue.Queue()
    with (
        suppress(LockLost),
        client.session() as session,
        client.lock(NAME, session=session) as held,
        held.guard(on_lost=lambda: results.put(query())),
    ):
        client.run(lambda _: session.inner.end())
        result = results.get(timeout=30)
    return JsonResponse({"query": result})


urlpatterns = [
    path("count", count),
    path("compute", compute),
    path("lose", lose),
    path("inherited", lambda _: JsonResponse({"is_safe": held_at_import.is_safe})),
    path("send", lambda _: JsonResponse({"id": mails.send("hello")})),
    path("receive", lambda _: JsonResponse({"bodies": [m.body for m in mails.receive(wait=50)]})),
]
application = get_wsgi_application()
