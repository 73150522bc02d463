"""The API reference: the descriptions and examples in `/openapi.json` and `/docs`.

A node imports this package only when one of those two routes is first requested. Each description
is written in only one place. A field is described by its attribute docstring, and a schema by its
class docstring. An operation's summary, query parameters and headers are in its `Route` struct. Its
longer description and its examples are in this package.

* `model.py`: the description of an operation, and the texts that all operations share
* `docstrings.py`: copies docstrings into JSON schemas
* `locks.py`, `queues.py`, `cache.py`, `cluster.py`: the operations, with their examples
* `catalog.py`: the routes of lock, queue and cache nodes, for `/docs`
"""
