"""Django's own cache tests, run against `DssCache`. This file is copied into their package."""

from cache import tests
from django.test import TestCase, override_settings

NOT_OURS = {"cull", "zero_cull"}
"""Cache aliases that test culling at 30 entries, which `DssCache` does not implement."""


@override_settings(
    CACHES=tests.caches_setting_for_tests({"BACKEND": "dss.django.DssCache"}, NOT_OURS)
)
class DssCacheTests(tests.BaseCacheTests, TestCase):
    pass
