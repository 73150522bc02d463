"""Configures Django for tests that create a `DssCache` directly."""

from django.conf import settings

from dss.django import cache

if not settings.configured:
    settings.configure(SECRET_KEY="first")


def close_clients() -> None:
    """Close the clients that the backends share."""
    while cache._clients:
        cache._clients.popitem()[1].close()
