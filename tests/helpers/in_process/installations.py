"""A real `Installation` for a test that has no node around it."""

from dss.server.services.installation import Installation


def make_installation(
    config, incarnation, transport, *, has_data=False, on_outdated=lambda error: None
):
    return Installation(
        config,
        incarnation,
        transport,
        has_data=lambda: has_data,
        is_new=lambda: False,
        on_outdated=on_outdated,
        on_change=lambda: None,
    )
