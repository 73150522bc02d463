"""Logs, metrics and resource usage.

* `logs.py`: structured logging, as text or JSON
* `metrics.py`: counters, gauges and histograms for Prometheus
* `resources.py`: the memory limit, resident size and free disk space of this process
"""
