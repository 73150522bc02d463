"""Logs, metrics and resource usage.

* `logs.py`: structured logging, as text or JSON
* `metrics.py`: counters, gauges and histograms for Prometheus
* `traffic.py`: the last 15 minutes of request rate, errors and latency
* `resources.py`: the memory limit, resident size and free disk space of this process
"""
