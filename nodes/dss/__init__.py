"""DSS: locks, queues and a cache that stay correct while machines fail.

Applications import `dss.client` (the SDK), the integrations `dss.celery`, `dss.django`,
`dss.django_tasks`, `dss.dramatiq`, `dss.flask`, `dss.limits` and `dss.otel`, and `dss.guards` and
`dss.testing`. The nodes are in `dss.server`. docs/internals/architecture.md shows the whole tree,
and the import-linter contracts in pyproject.toml enforce its layers.

PYTEST_DONT_REWRITE: without this marker, pytest warns if a program imports DSS before it starts
pytest, because DSS contains a plugin.
"""

# pyproject.toml and the Makefile read this line. After changing it, run `make generate`.
__version__ = "0.5.0"
