"""Generate the repository's derived files from the code. Run it with `make generate`.

* `main.py`: the command, and the list of all generated files
* `render_compose.py`: docker/docker-compose.yml, its settings guard and its TLS override
* `render_env.py`: .env.example and docs/configuration.md
* `render_manifests.py`: manifests/
* `render_chart.py`: the Helm chart, with its values in `chart_values.py` and the conversion of
  objects to templates in `chart_text.py`
* `render_fields.py`: docs/reference/dsscluster.md
* `render_limits.py`: docs/reference/limits.md
* `render_metrics.py`: docs/reference/metrics.md
* `render_cli.py`: docs/reference/cli.md
* `render_python.py`: docs/reference/python.md

The Prometheus and Grafana files are rendered in `dss.deploy`, because the operator needs them at
run time.
"""
