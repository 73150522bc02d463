"""What the SDK and the `dss` command share, and the server does not need.

These modules are not in `dss.client`, because importing that package loads aiohttp. The `dss`
command, the `celery` command and the helper processes in `processes` start faster without it.
"""
