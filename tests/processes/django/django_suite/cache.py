"""Django's own cache tests, run against `DssCache`. This file is copied into their package."""

from cache import tests
from django.test import TestCase, override_settings

EXCLUDED_CACHES = {"cull", "zero_cull"}
"""Cache aliases that test culling at 30 entries, which `DssCache` does not implement."""


@override_settings(
    CACHES=tests.caches_setting_for_tests({"BACKEND": "dss.django.DssCache"}, EXCLUDED_CACHES)
)
class DssCacheTests(tests.BaseCacheTests, TestCase):
    pass
