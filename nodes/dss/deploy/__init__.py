"""The cluster model and node configuration, and their rendering for Kubernetes or local use.

The model:

* `model.py`: the `DSSCluster` model and its validation
* `spec.py`, `backup_spec.py`: the fields of DSSCluster and DSSBackup, with defaults and ranges

A node's configuration:

* `variables.py`: the table of environment variables
* `config.py`: loads and validates them; `nodes.py` defines the result
* `peers.py`, `tokens.py`: parsers for peer lists and bearer tokens, built on `jsonlist.py`
* `scopes.py`: the actions and name prefixes that a token allows
* `memory_url.py`: the parser for the backing store's URL
* `envfile.py`, `references.py`: a Compose-compatible `.env` parser, with variable expansion
* `stack.py`: validates the Compose stack's `.env`

The custom resources:

* `crd.py`, `backup_crd.py`: the two CRDs, and parsers for their objects
* `crd_schema.py`: derives an OpenAPI schema from structs
* `crd_rules.py`, `crd_status.py`, `crd_affinity.py`: CEL rules, `status` and pod affinity

Rendering:

* `kube/`: a cluster as Kubernetes objects
* `render_local.py`: a cluster as local processes
* `render_prometheus.py`, `render_grafana.py`: scrape configuration, alert rules and dashboards
* `alerts.py`, `alert_queries.py`, `dashboards.py`: the content of the alerts and dashboards

Files that are generated only at development time are rendered by `tools/generate`.
"""
