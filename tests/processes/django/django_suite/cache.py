"""Django's own cache tests, run against `DssCache`. This file is copied into their package."""

from cache import tests
from django.test import TestCase, override_settings

BACKEND = {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": ""}
"""The tests expect aliases to share their keys."""
EXCLUDED_CACHES = {"cull", "zero_cull"}
"""Cache aliases that test culling at 30 entries, which `DssCache` does not implement."""


@override_settings(CACHES=tests.caches_setting_for_tests(BACKEND, EXCLUDED_CACHES))
class DssCacheTests(tests.BaseCacheTests, TestCase):
    pass
