"""Django's own session tests, run against `DssCache`. This file is copied into their package."""

from django.test import override_settings
from sessions_tests import tests

from dss.django import SessionStore

CACHES = {"default": {"BACKEND": "dss.django.DssCache"}}


@override_settings(CACHES=CACHES)
class DssCacheSessionTests(tests.CacheSessionTests):
    pass


@override_settings(CACHES=CACHES)
class DssCacheDBSessionTests(tests.CacheDBSessionTests):
    pass


@override_settings(CACHES=CACHES)
class DssSessionTests(tests.CacheSessionTests):
    backend = SessionStore
    test_non_default_cache = None  # it stores sessions in a LocMemCache
