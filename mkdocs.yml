# `make docs` builds docs/ as a searchable site in build/site. The pages stay plain GitHub Markdown.
site_name: DSS
site_description: Distributed locks, durable queues and a coherent cache
site_dir: build/site
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # use system fonts instead of loading Google's
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

plugins: [meta, search] # meta applies docs/internals/.meta.yml
hooks: [tools/mkdocs_hooks.py]

markdown_extensions:
  - tables
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        # On pages with a diagram, the theme loads Mermaid's script from its CDN.
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

# The alerts of 0.1.0 link to this page.
not_in_nav: operations/runbook.md

nav:
  - Overview: README.md
  - Getting started:
      - start/tutorial.md
      - start/kubernetes.md
      - start/concepts.md
      - start/installation.md
  - Developing applications:
      - guides/client.md
      - guides/locks.md
      - guides/queues.md
      - guides/cache.md
      - guides/django.md
      - guides/fastapi.md
      - guides/http.md
      - guides/console.md
      - guides/tracing.md
      - guides/testing.md
      - guides/migrating-from-redis.md
      - guides/guarantees.md
  - Background tasks:
      - guides/tasks.md
      - guides/workers.md
      - guides/workflows.md
      - guides/outbox.md
      - guides/celery.md
      - guides/dramatiq.md
      - guides/flow-control.md
      - guides/recipes.md
  - Running a cluster:
      - operations/production.md
      - operations/backing-store.md
      - operations/security.md
      - operations/tokens.md
      - operations/single-process.md
      - operations/compose.md
      - operations/systemd.md
      - operations/kubernetes.md
      - operations/queues-and-users.md
      - operations/maintenance.md
      - operations/upgrading.md
      - operations/backup.md
      - operations/recovery.md
      - operations/monitoring.md
      - operations/failure-modes.md
      - operations/troubleshooting.md
  - Reference:
      - Python API: reference/python.md
      - reference/options.md
      - reference/timeouts.md
      - reference/client.md
      - reference/task-states.md
      - reference/tasks.md
      - reference/workflows.md
      - reference/outbox.md
      - reference/workers.md
      - reference/values.md
      - reference/applications.md
      - reference/spans.md
      - Command line: reference/cli.md
      - reference/http.md
      - reference/routes.md
      - reference/streams.md
      - Configuration: configuration.md
      - Limits: reference/limits.md
      - Metrics and alerts: reference/metrics.md
      - reference/runbook.md
      - reference/access-control.md
      - reference/certificates.md
      - reference/memory.md
      - reference/failure-matrix.md
      - reference/operator.md
      - DSSCluster: reference/dsscluster.md
      - DSSQueue and DSSUser: reference/dssqueue-dssuser.md
      - reference/conditions.md
      - reference/compatibility.md
      - reference/performance.md
      - reference/glossary.md
  - Contributing:
      - internals/architecture.md
      - internals/consensus.md
      - internals/cache-protocol.md
      - internals/disk-format.md
      - internals/tasks.md
      - internals/workflows.md
      - internals/releases.md
      - internals/decisions.md
      - internals/testing.md
