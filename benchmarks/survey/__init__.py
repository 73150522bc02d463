"""Time every feature through every interface, beside a peer or a plain baseline.

* `rows.py`: what a row and its jobs are, and `timing.py`: how they are timed.
* `testbed.py`: the servers and clients. `app.py` and `celery_app.py` are its workers' code.
* `locks.py`, `queues.py`, `tasks.py`, `cache.py`: the rows of the asyncio and the blocking SDK.
* `http.py`: the rows of the HTTP API and the console. `commands.py`: those of the `dss` command.
* `integrations.py`: the rows of Django, Flask, Celery, Dramatiq, limits and SQLAlchemy.
"""
