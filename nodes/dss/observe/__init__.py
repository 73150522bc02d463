"""Logs, metrics and resources.

* `logs.py`: one line per event, as text or JSON
* `metrics.py`: plain integers, rendered on scrape
* `resources.py`: the memory limit, resident size and free disk of this process
"""
