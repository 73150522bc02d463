"""A transactional outbox for Django. docs/guides/outbox.md describes it.

It is an application of its own, so that only the projects that use it get its table:

    INSTALLED_APPS += ["dss.django.outbox"]
"""

from dss.django.outbox.outbox import Outbox

__all__ = ["Outbox"]
