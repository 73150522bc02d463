"""The alerts and dashboards, and their rendering for Prometheus and Grafana."""
